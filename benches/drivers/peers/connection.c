// A connection's output buffer, with big-endian integers, and its queue of unanswered requests.
#include "load.h"

#include <arpa/inet.h>
#include <stdarg.h>

// The more connections there are, the fewer callers share one, and the smaller its buffers can be.
enum { BUFFER_BYTES_MAX = 1 << 20, ALL_BUFFERS_BYTES = 1 << 27 };

int buffer_bytes = BUFFER_BYTES_MAX;
unsigned pending_max;

// A queue of the connections that have output.
static Connection *unsent[CONNECTIONS_MAX];
static int unsent_head, unsent_tail;

void fail(const char *format, ...) {
    va_list rest;
    va_start(rest, format);
    vfprintf(stderr, format, rest);
    va_end(rest);
    fputc('\n', stderr);
    exit(1);
}

void allocate_buffers(void) {
    while (buffer_bytes > ALL_BUFFERS_BYTES / connection_count) buffer_bytes /= 2;
    // Redlock does not wait for its slowest server, so far more requests than callers can be pending on one connection.
    pending_max = buffer_bytes / sizeof(Pending);
    for (Connection *to = connections; to < connections + connection_count; to++) {
        to->in = malloc(buffer_bytes);
        to->out = malloc(buffer_bytes);
        to->pending = calloc(pending_max, sizeof *to->pending);
        if (!to->in || !to->out || !to->pending) fail("out of memory");
    }
}

Connection *next_unsent(void) {
    if (unsent_head < unsent_tail) return unsent[unsent_head++];
    unsent_head = unsent_tail = 0;
    return NULL;
}

static void will_send(Connection *to) {
    if (!to->out_length) unsent[unsent_tail++] = to;
}

void put(Connection *to, const void *data, int length) {
    will_send(to);
    if (to->out_length + length > buffer_bytes) fail("the output buffer is full");
    memcpy(to->out + to->out_length, data, length);
    to->out_length += length;
}

void put8(Connection *to, uint8_t value) { put(to, &value, 1); }

void put32(Connection *to, uint32_t value) { put(to, &(uint32_t){htonl(value)}, 4); }

void put_text(Connection *to, const char *format, ...) {
    va_list rest;
    will_send(to);
    va_start(rest, format);
    to->out_length += vsnprintf(to->out + to->out_length, buffer_bytes - to->out_length, format, rest);
    va_end(rest);
    if (to->out_length >= buffer_bytes) fail("the output buffer is full");
}

void set32(Connection *to, int offset, uint32_t value) { memcpy(to->out + offset, &(uint32_t){htonl(value)}, 4); }

int32_t get32(const char *data) {
    uint32_t value;
    memcpy(&value, data, 4);
    return (int32_t)ntohl(value);
}

void expect(Connection *from, Caller *caller, uint64_t tag) {
    if (from->tail - from->head == pending_max) fail("a server is %u requests behind", pending_max);
    from->pending[from->tail++ % pending_max] = (Pending){caller, tag};
}

Pending answered(Connection *from) {
    if (from->head == from->tail) fail("a response without a request");
    return from->pending[from->head++ % pending_max];
}
