// etcd, over gRPC. Each caller has a lease. An uncontended lock is one transaction and one delete, which is the
// cheapest way. A hot lock uses etcd's lock service, which has a queue.
#include "grpc.h"

#include <unistd.h>

enum { ACQUIRE, RELEASE, GRANT_LEASE };
enum { LEASE_SECONDS = 600 };

static void call(Caller *caller, int step, const char *path, const Message *request) {
    grpc_call(connection_of(caller), caller, path);
    grpc_send(connection_of(caller), request, true);
    caller->step = step;
    caller->votes = 0;
}

static void open_connection(Connection *to) {
    grpc_connect(to);
    for (int id = to - connections; id < caller_count; id += connection_count) {
        Caller *caller = &callers[id];
        Message request = {0};
        caller->lease = (uint64_t)getpid() * CALLERS_MAX + id;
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
static void on_message(Caller *caller, Bytes message) {
    // Field 2 is `key` of a lock, `succeeded` of a transaction, and `deleted` of a delete.
    Field result = find_field(message, 2);
    if (is_hot && caller->step == ACQUIRE) snprintf(caller->key, sizeof caller->key, "%.*s", (int)result.number, result.bytes.at);
    caller->votes = is_hot || caller->step == GRANT_LEASE || result.number == 1;
}

static void on_end(Caller *caller) {
    if (!caller->votes) fail("etcd rejected step %d for %s", caller->step, caller->name);
    if (caller->step == GRANT_LEASE) setups_pending--;
    else if (caller->step == ACQUIRE) acquired(caller);
    else released(caller);
}

static int parse(Connection *from, char *data, int length) { return grpc_parse(from, data, length, on_message, on_end); }

const Protocol etcd_protocol = {.name = "etcd", .open = open_connection, .acquire = acquire, .release = release, .parse = parse};
