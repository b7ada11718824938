// ZooKeeper. An uncontended lock is one ephemeral znode. A hot lock is the standard recipe, with a session for each caller: the lowest
// sequential child holds the lock, and every other child watches its predecessor.
#include "load.h"

enum { CONNECT = 0, CREATE = 1, DELETE = 2, GET_DATA = 4, GET_CHILDREN = 8, CLOSE = -11 };
enum { PERSISTENT = 0, EPHEMERAL = 1, SEQUENTIAL = 2 };
enum { WATCH_EVENT = -1, NO_NODE = -101, SESSION_MS = 30000, ALL_PERMISSIONS = 31, RESPONSE_HEADER_BYTES = 20 };

#define QUEUE "/hot"
#define CHILD QUEUE "/n"
// In a list of children: a length, "n", and ten digits.
enum { CHILD_BYTES = 15, CHILD_DIGITS_OFFSET = 5 };

static void put_string(Connection *to, const char *text) {
    put32(to, strlen(text));
    put_text(to, "%s", text);
}

static int begin_request(Connection *to, Caller *caller, int type) {
    int start = to->out_length;
    expect(to, caller, type);
    put32(to, 0);
    put32(to, to->tail);
    put32(to, type);
    return start;
}

static void end_request(Connection *to, int start) { set32(to, start, to->out_length - start - 4); }

static void create(Connection *to, Caller *caller, const char *path, int flags) {
    int start = begin_request(to, caller, CREATE);
    put_string(to, path);
    put32(to, 0);  // no data
    put32(to, 1);  // one ACL entry
    put32(to, ALL_PERMISSIONS);
    put_string(to, "world");
    put_string(to, "anyone");
    put32(to, flags);
    end_request(to, start);
}

// GET_DATA sets a watch.
static void get(Caller *caller, int type, const char *path) {
    Connection *to = connection_of(caller);
    int start = begin_request(to, caller, type);
    put_string(to, path);
    put8(to, type == GET_DATA);
    end_request(to, start);
}

static void open_session(Connection *to) {
    const char zeros[17] = {0};
    int start = to->out_length;
    put(to, zeros, 16);  // length, protocol version, last zxid
    put32(to, SESSION_MS);
    put(to, zeros, 8);  // session id
    put32(to, 16);
    put(to, zeros, 17);  // password, read-only
    end_request(to, start);
    expect(to, NULL, CONNECT);
    setups_pending++;
}

static void close_session(Connection *to) { end_request(to, begin_request(to, NULL, CLOSE)); }

static void acquire(Caller *caller) {
    sprintf(caller->key, "/%s", caller->name);
    if (is_hot) create(connection_of(caller), caller, CHILD, EPHEMERAL | SEQUENTIAL);
    else create(connection_of(caller), caller, caller->key, EPHEMERAL);
}

static void release(Caller *caller) {
    Connection *to = connection_of(caller);
    int start = begin_request(to, caller, DELETE);
    put_string(to, caller->key);
    put32(to, -1);  // any version
    end_request(to, start);
}

static void on_children(Caller *caller, const char *list) {
    long own = atol(caller->key + strlen(CHILD)), predecessor = -1;
    char text[40];
    for (int i = 0, count = get32(list); i < count; i++) {
        sprintf(text, "%.10s", list + 4 + CHILD_BYTES * i + CHILD_DIGITS_OFFSET);
        long other = atol(text);
        if (other < own && other > predecessor) predecessor = other;
    }
    if (predecessor < 0) {
        acquired(caller);
        return;
    }
    sprintf(text, CHILD "%010ld", predecessor);
    get(caller, GET_DATA, text);
}

static void on_response(Caller *caller, int type, int error, const char *body) {
    if (type == GET_DATA && error == NO_NODE) get(caller, GET_CHILDREN, QUEUE);
    else if (error) fail("ZooKeeper responded with error %d to request type %d for %s", error, type, caller->key);
    else if (type == GET_CHILDREN) on_children(caller, body);
    else if (type == DELETE) released(caller);
    else if (type == CREATE && !is_hot) acquired(caller);
    else if (type == CREATE) {
        snprintf(caller->key, sizeof caller->key, "%.*s", get32(body), body + 4);
        get(caller, GET_CHILDREN, QUEUE);
    }
}

static int parse(Connection *from, char *data, int length) {
    if (length < 4 || length < 4 + get32(data)) return 0;
    if (get32(data + 4) == WATCH_EVENT) {
        get(&callers[from - connections], GET_CHILDREN, QUEUE);
        return 4 + get32(data);
    }
    Pending pending = answered(from);
    if (pending.caller) on_response(pending.caller, pending.tag, get32(data + 16), data + RESPONSE_HEADER_BYTES);
    // The queue may exist already, so the result of creating it is ignored.
    else if (pending.tag == CONNECT && from == connections) create(from, NULL, QUEUE, PERSISTENT);
    else setups_pending--;
    return 4 + get32(data);
}

const Protocol zookeeper_protocol = {
    .name = "zookeeper", .open = open_session, .acquire = acquire, .release = release, .parse = parse, .close = close_session};
