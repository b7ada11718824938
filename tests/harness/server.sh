# shellcheck shell=bash
# Runs one server at a time for a shell script. The script sets `work` to a temporary directory, and calls stop_server when it exits.
server=

# start_server PROGRAM…: on a free port, which RAFTLOCK_ENDPOINTS then names. RAFTLOCK_ variables can add settings.
start_server() {
    local log=${work:?}/server
    : >"$log"
    "$@" serve --data-dir "$(mktemp -d -p "$work")" --allow-volatile-data --ballast 0 --log-format json \
        --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --http-listen 127.0.0.1:0 2>"$log" &
    server=$!

    export RAFTLOCK_ENDPOINTS
    for _ in $(seq 600); do
        RAFTLOCK_ENDPOINTS=$(sed -n 's/.*"listen":"\([^"]*\)".*/\1/p' "$log")
        if [ -n "$RAFTLOCK_ENDPOINTS" ] && "$@" health &>/dev/null; then return; fi
        sleep 0.1
    done
    echo "$* does not serve: $(tail "$log")" >&2
    return 1
}

stop_server() {
    [ -z "$server" ] || { kill "$server" && wait "$server"; }
    server=
    unset RAFTLOCK_ENDPOINTS
}
