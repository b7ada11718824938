// etcd, over one gRPC connection. Each caller has a lease. An uncontended lock is one transaction and one delete, which is the
// cheapest way. A hot lock uses etcd's lock service, which has a queue.
#include "load.h"

#include <unistd.h>

enum { ACQUIRE, RELEASE, GRANT_LEASE };
enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, SETTINGS = 4, PING = 6, GOAWAY = 7, WINDOW_UPDATE = 8 };
enum { END_STREAM = 1, ACK = 1, END_HEADERS = 4 };
enum { FRAME_HEADER_BYTES = 9, GRPC_HEADER_BYTES = 5, LEASE_SECONDS = 600 };

// Protobuf. No message here is longer than 127 bytes.

typedef struct {
    int length;
    char bytes[128];
} Message;

static void add_number(Message *to, int field, uint64_t value) {
    to->bytes[to->length++] = field << 3;
    for (; value > 127; value >>= 7) to->bytes[to->length++] = value | 128;
    to->bytes[to->length++] = value;
}

static void add_bytes(Message *to, int field, const char *data, int length) {
    to->bytes[to->length++] = field << 3 | 2;
    to->bytes[to->length++] = length;
    memcpy(to->bytes + to->length, data, length);
    to->length += length;
}

static void add_text(Message *to, int field, const char *text) { add_bytes(to, field, text, strlen(text)); }

static void add_message(Message *to, int field, const Message *inner) { add_bytes(to, field, inner->bytes, inner->length); }

// HTTP/2.

static Caller *streams[PENDING_MAX];

static void frame(Connection *to, int length, int type, int flags, uint32_t stream) {
    put32(to, length << 8 | type);
    put8(to, flags);
    put32(to, stream);
}

// A header enters HPACK's dynamic table when it is first sent, and is one byte from then on. `name` indexes the static table.
static void header(Connection *to, int name, const char *value) {
    static const char *table[16];
    static int count;
    for (int i = 0; i < count; i++) {
        if (table[i] != value) continue;
        put8(to, 0x80 | (61 + count - i));
        return;
    }
    table[count++] = value;
    put8(to, 0x40 | name);
    put8(to, strlen(value));
    put_text(to, "%s", value);
}

static void call(Caller *caller, int step, const char *path, const Message *request) {
    static uint32_t stream = 1;
    Connection *to = connections;
    int start = to->out_length;
    frame(to, 0, HEADERS, END_HEADERS, stream);
    put(to, "\x83\x86", 2);  // POST, http
    header(to, 4, path);
    header(to, 1, "127.0.0.1");
    header(to, 31, "application/grpc");
    set32(to, start, (to->out_length - start - FRAME_HEADER_BYTES) << 8 | HEADERS);
    frame(to, GRPC_HEADER_BYTES + request->length, DATA, END_STREAM, stream);
    put8(to, 0);
    put32(to, request->length);
    put(to, request->bytes, request->length);
    streams[stream / 2 % PENDING_MAX] = caller;
    stream += 2;
    caller->step = step;
    caller->votes = 0;
}

// etcd's API.

static void open_connection(Connection *to) {
    put_text(to, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    frame(to, 0, SETTINGS, 0, 0);
    frame(to, 4, WINDOW_UPDATE, 0, 0);
    put32(to, 0x7ffe0000);  // enough for any run
    for (Caller *caller = callers; caller < callers + caller_count; caller++) {
        Message request = {0};
        caller->lease = (uint64_t)getpid() * CALLERS_MAX + caller->id;
        add_number(&request, 1, LEASE_SECONDS);
        add_number(&request, 2, caller->lease);
        call(caller, GRANT_LEASE, "/etcdserverpb.Lease/LeaseGrant", &request);
        setups_pending++;
    }
}

static void acquire(Caller *caller) {
    Message request = {0}, compare = {0}, write = {0}, operation = {0};
    if (is_hot) {
        add_text(&request, 1, caller->name);
        add_number(&request, 2, caller->lease);
        call(caller, ACQUIRE, "/v3lockpb.Lock/Lock", &request);
        return;
    }
    // If the key's create_revision is 0, put the key with the lease.
    add_number(&compare, 2, 1);
    add_text(&compare, 3, caller->name);
    add_number(&compare, 5, 0);
    add_text(&write, 1, caller->name);
    add_number(&write, 3, caller->lease);
    add_message(&operation, 2, &write);
    add_message(&request, 1, &compare);
    add_message(&request, 2, &operation);
    call(caller, ACQUIRE, "/etcdserverpb.KV/Txn", &request);
}

static void release(Caller *caller) {
    Message request = {0};
    add_text(&request, 1, is_hot ? caller->key : caller->name);
    call(caller, RELEASE, is_hot ? "/v3lockpb.Lock/Unlock" : "/etcdserverpb.KV/DeleteRange", &request);
}

// A failed call has no message, so it gets no vote.
static void on_message(Caller *caller, const char *message) {
    const char *second = message + 2 + message[1];  // the field after the response header
    if (is_hot && caller->step == ACQUIRE) snprintf(caller->key, sizeof caller->key, "%.*s", second[1], second + 2);
    // Field 2 is `succeeded` of a transaction, and `deleted` of a delete.
    caller->votes = is_hot || caller->step == GRANT_LEASE || (second[0] == 2 << 3 && second[1] == 1);
}

static void on_end(Caller *caller) {
    if (!caller->votes) fail("etcd rejected step %d for %s", caller->step, caller->name);
    if (caller->step == GRANT_LEASE) setups_pending--;
    else if (caller->step == ACQUIRE) acquired(caller);
    else released(caller);
}

static int parse(Connection *from, char *data, int length) {
    if (length < FRAME_HEADER_BYTES) return 0;
    int size = get32(data) >> 8, type = data[3], flags = data[4];
    if (length < FRAME_HEADER_BYTES + size) return 0;
    Caller *caller = streams[get32(data + 5) / 2 % PENDING_MAX];
    char *payload = data + FRAME_HEADER_BYTES;
    if (type == RST_STREAM || type == GOAWAY) fail("etcd reset the stream or the connection");
    if (type == DATA && size) on_message(caller, payload + GRPC_HEADER_BYTES);
    if ((type == DATA || type == HEADERS) && flags & END_STREAM) on_end(caller);
    if (type == SETTINGS && !flags) frame(from, 0, SETTINGS, ACK, 0);
    if (type == PING && !flags) {
        frame(from, size, PING, ACK, 0);
        put(from, payload, size);
    }
    return FRAME_HEADER_BYTES + size;
}

const Protocol etcd_protocol = {.name = "etcd", .open = open_connection, .acquire = acquire, .release = release, .parse = parse};
