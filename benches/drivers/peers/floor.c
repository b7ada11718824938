// The protocol of ../floor.c: requests and responses of fixed sizes, without content.
#include "load.h"

enum { REQUEST_BYTES = 32, RESPONSE_BYTES = 16 };
enum { ACQUIRE, RELEASE };

static void request(Caller *caller, int step) {
    put(connection_of(caller), (char[REQUEST_BYTES]){0}, REQUEST_BYTES);
    expect(connection_of(caller), caller, step);
}

static void acquire(Caller *caller) { request(caller, ACQUIRE); }

static void release(Caller *caller) { request(caller, RELEASE); }

static int parse(Connection *from, char *data, int length) {
    (void)data;
    if (length < RESPONSE_BYTES) return 0;
    Pending pending = answered(from);
    if (pending.tag == ACQUIRE) acquired(pending.caller);
    else released(pending.caller);
    return RESPONSE_BYTES;
}

const Protocol floor_protocol = {.name = "floor", .acquire = acquire, .release = release, .parse = parse};
