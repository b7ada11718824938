// RaftLock over JSON and HTTP/1.1: one Lock call and one Unlock call, with a request ID, as the Go, Java and JavaScript clients send them.
// Each caller has a connection.
#include "load.h"

#include <inttypes.h>
#include <unistd.h>

enum { SETUP, ACQUIRE, RELEASE };

// The body has the lock name, followed by `fields`.
static void call(Caller *caller, int step, const char *method, const char *fields) {
    char body[320];
    int length = sprintf(body, "{\"resourceId\":\"%s\"%s}", caller->name, fields);
    put_text(connection_of(caller),
             "POST /raftlock.v1.RaftLock/%s HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%s",
             method, length, body);
    caller->step = step;
}

// A read shows that the server has accepted the connection.
static void open_connection(Connection *to) {
    if (is_hot || caller_count != connection_count) fail("raftlock-json needs a lock and a connection for each caller");
    call(&callers[to - connections], SETUP, "GetLock", "");
    setups_pending++;
}

static void acquire(Caller *caller) {
    // The cluster remembers request IDs, so each run has its own.
    static int pid;
    if (!pid) pid = getpid();
    char fields[200];
    sprintf(caller->key, ",\"clientId\":\"owner%04d\",\"requestId\":\"%d-%d-%" PRIu64 "\"", caller->id, pid, caller->id, caller->pair);
    sprintf(fields, "%s,\"ttlMs\":30000", caller->key);
    call(caller, ACQUIRE, "Lock", fields);
}

static void release(Caller *caller) {
    char fields[200];
    sprintf(fields, "%s,\"fencingToken\":\"%" PRIu64 "\"", caller->key, caller->token);
    call(caller, RELEASE, "Unlock", fields);
}

// What follows `text`, or NULL.
static const char *after(const char *start, const char *end, const char *text) {
    const char *found = memmem(start, end - start, text, strlen(text));
    return found ? found + strlen(text) : NULL;
}

static int parse(Connection *from, char *data, int length) {
    const char *body = after(data, data + length, "\r\n\r\n");
    if (!body) return 0;
    const char *size = after(data, body, "\r\ncontent-length: ");
    if (!size) fail("a response without a length: %.*s", length, data);
    int used = body - data + atoi(size);
    if (length < used) return 0;

    Caller *caller = &callers[from - connections];
    const char *end = data + used, *token = caller->step == ACQUIRE ? after(body, end, "\"fencingToken\":\"") : NULL;
    bool is_success = !memcmp(data, "HTTP/1.1 200", 12) && (caller->step == SETUP || after(body, end, "\"success\":true"));
    if (!is_success || (caller->step == ACQUIRE && !token)) fail("RaftLock responded with %.*s", (int)(end - body), body);
    if (caller->step == SETUP) setups_pending--;
    else if (caller->step == RELEASE) released(caller);
    else {
        caller->token = strtoull(token, NULL, 10);
        acquired(caller);
    }
    return used;
}

const Protocol raftlock_json_protocol = {
    .name = "raftlock-json", .open = open_connection, .acquire = acquire, .release = release, .parse = parse};
