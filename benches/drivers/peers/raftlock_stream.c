// RaftLock over session streams, as the Rust and Python clients use them. Each caller has a connection, a stream and a session.
#include "grpc.h"

#include <sys/random.h>

// Fields of SessionOp, SessionEvent and TicketOutcome in raftlock.proto.
enum { OPEN = 1, ACQUIRE = 4, RELEASE = 6 };
enum { OPENED = 1, OUTCOME = 4, LOST = 5, ERROR = 6, DRAINING = 7, MOVED = 8 };
enum { GRANTED = 3, FINISHED = 7, REJECTED = 9 };
// Longer than any run, so that no session needs a renewal, like the leases in etcd.c.
enum { TTL_MS = 600000, HOW_RELEASED = 1 };

static void send_operation(Caller *caller, int step, const Message *body) {
    Message operation = {0}, request = {0};
    add_message(&operation, step, body);
    add_message(&request, 1, &operation);
    grpc_send(connection_of(caller), &request, false);
    caller->step = step;
}

static void open_session(Connection *to) {
    if (is_hot || caller_count != connection_count) fail("raftlock-stream needs a lock and a connection for each caller");
    Caller *caller = &callers[to - connections];
    char secret[16];
    if (getrandom(secret, sizeof secret, 0) != sizeof secret) fail("cannot generate a secret");
    Message open = {0};
    add_number(&open, 1, 1);  // key
    add_bytes(&open, 2, secret, sizeof secret);
    add_text(&open, 3, caller->name);  // owner
    add_number(&open, 4, TTL_MS);
    add_number(&open, 5, 1);  // renewal number
    add_number(&open, 6, 1);  // attachment
    grpc_connect(to);
    grpc_call(to, caller, "/raftlock.v1.RaftLock/Session");
    send_operation(caller, OPEN, &open);
    setups_pending++;
}

// The pair's number is its ticket, and acknowledges all earlier tickets.
static void acquire(Caller *caller) {
    Message body = {0};
    add_number(&body, 1, caller->lease);
    add_number(&body, 2, caller->pair);
    add_text(&body, 3, caller->name);
    add_number(&body, 10, caller->pair);
    send_operation(caller, ACQUIRE, &body);
}

static void release(Caller *caller) {
    Message body = {0};
    add_number(&body, 1, caller->lease);
    add_number(&body, 2, caller->pair);
    add_number(&body, 3, caller->token);
    add_number(&body, 4, caller->pair);
    send_operation(caller, RELEASE, &body);
}

static _Noreturn void fail_with(const Caller *caller, Bytes error) {
    Bytes text = find_field(error, 2).bytes;
    fail("RaftLock rejected operation %d for %s: %.*s", caller->step, caller->name, (int)(text.end - text.at), text.at ? text.at : "");
}

static void on_outcome(Caller *caller, Bytes outcome) {
    if (find_field(outcome, 2).number != caller->pair) fail("an outcome for another ticket of %s", caller->name);
    Field result = find_field(outcome, caller->step == ACQUIRE ? GRANTED : FINISHED);
    uint64_t value = find_field(result.bytes, 1).number;
    if (caller->step == ACQUIRE && value) {
        caller->token = value;
        acquired(caller);
    } else if (caller->step == RELEASE && value == HOW_RELEASED) released(caller);
    else fail_with(caller, find_field(outcome, REJECTED).bytes);
}

// Ignores unknown events, as every client must.
static void on_event(Caller *caller, Field event) {
    if (event.id == OUTCOME) on_outcome(caller, event.bytes);
    if (event.id == ERROR) fail_with(caller, find_field(event.bytes, 3).bytes);
    if (event.id == LOST) fail("the session of %s was lost", caller->name);
    if (event.id == DRAINING || event.id == MOVED) fail("the leader changed during the run");
    if (event.id == OPENED) {
        caller->lease = find_field(event.bytes, 2).number;
        setups_pending--;
    }
}

static void on_message(Caller *caller, Bytes response) {
    for (Field entry, event; next_field(&response, &entry);) {
        while (entry.id == 1 && next_field(&entry.bytes, &event)) on_event(caller, event);
    }
}

static void on_end(Caller *caller) { fail("RaftLock closed the stream of %s", caller->name); }

static int parse(Connection *from, char *data, int length) { return grpc_parse(from, data, length, on_message, on_end); }

const Protocol raftlock_stream_protocol = {
    .name = "raftlock-stream", .open = open_session, .acquire = acquire, .release = release, .parse = parse};
