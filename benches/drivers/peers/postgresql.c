// PostgreSQL, with pipelined prepared statements. A lock is a row with a lease and a fencing token, because advisory locks are not
// replicated. On a hot lock, an advisory lock is the queue in front of the row.
#include "load.h"

enum { SETUP, ACQUIRE, RELEASE, IGNORE };

static void message(Connection *to, char type, const char *body, int length) {
    put8(to, type);
    put32(to, 4 + length);
    put(to, body, length);
}

static void prepare(Connection *to, const char *name, const char *sql) {
    char body[400];
    message(to, 'P', body, sprintf(body, "%s%c%s%c%c%c", name, 0, sql, 0, 0, 0));
}

// Binds and executes a statement. With a caller, its parameters are the lock name and the owner.
static void execute(Connection *to, const char *statement, const Caller *caller) {
    put8(to, 'B');
    int start = to->out_length;
    put32(to, 0);
    put8(to, 0);  // the unnamed portal
    put(to, statement, strlen(statement) + 1);
    put32(to, caller ? 2 : 0);  // no format codes, and the number of parameters
    if (caller) {
        put32(to, strlen(caller->name));
        put_text(to, "%s", caller->name);
        put32(to, 4);
        put_text(to, "%04d", caller->id);
    }
    put(to, "\0", 2);  // no format codes for the result
    set32(to, start, to->out_length - start);
    message(to, 'E', "\0\0\0\0", 5);
}

static void commit(Connection *to, Caller *caller, int tag) {
    message(to, 'S', "", 0);
    expect(to, caller, tag);
}

static void open_connection(Connection *to) {
    const char startup[] = "\0\3\0\0user\0postgres\0";
    put32(to, 4 + sizeof startup);
    put(to, startup, sizeof startup);
    expect(to, NULL, SETUP);
    prepare(to, "acquire",
            "UPDATE locks SET owner = $2, token = token + 1, until = now() + interval '30 s' "
            "WHERE name = $1 AND (owner IS NULL OR until < now()) RETURNING token");
    prepare(to, "release", "UPDATE locks SET owner = NULL WHERE name = $1 AND owner = $2");
    prepare(to, "enter", "SELECT pg_advisory_lock(1)");
    prepare(to, "leave", "SELECT pg_advisory_unlock(1)");
    commit(to, NULL, SETUP);
    setups_pending += 2;
}

static void acquire(Caller *caller) {
    Connection *to = connection_of(caller);
    if (is_hot) execute(to, "enter", NULL);
    execute(to, "acquire", caller);
    commit(to, caller, ACQUIRE);
}

static void release(Caller *caller) {
    Connection *to = connection_of(caller);
    execute(to, "release", caller);
    if (is_hot) {
        commit(to, NULL, IGNORE);
        execute(to, "leave", NULL);
    }
    commit(to, caller, RELEASE);
}

static int parse(Connection *from, char *data, int length) {
    if (length < 5 || length < 1 + get32(data + 1)) return 0;
    int used = 1 + get32(data + 1);
    if (data[0] == 'E') {
        for (char *zero; (zero = memchr(data + 5, 0, used - 5));) *zero = ' ';
        fail("PostgreSQL responded with %.*s", used - 5, data + 5);
    }
    if (data[0] == 'C' && !strcmp(data + 5, "UPDATE 0")) fail("a lock was not free, or was lost");
    if (data[0] != 'Z') return used;
    Pending pending = answered(from);
    if (pending.tag == SETUP) setups_pending--;
    if (pending.tag == ACQUIRE) acquired(pending.caller);
    if (pending.tag == RELEASE) released(pending.caller);
    return used;
}

const Protocol postgresql_protocol = {.name = "postgresql", .open = open_connection, .acquire = acquire, .release = release, .parse = parse};
