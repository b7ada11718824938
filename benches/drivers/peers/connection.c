// A connection's output buffer, with big-endian integers, and its queue of unanswered requests.
#include "load.h"

#include <arpa/inet.h>
#include <stdarg.h>

void fail(const char *format, ...) {
    va_list rest;
    va_start(rest, format);
    vfprintf(stderr, format, rest);
    va_end(rest);
    fputc('\n', stderr);
    exit(1);
}

void put(Connection *to, const void *data, int length) {
    if (to->out_length + length > BUFFER_BYTES) fail("the output buffer is full");
    memcpy(to->out + to->out_length, data, length);
    to->out_length += length;
}

void put8(Connection *to, uint8_t value) { put(to, &value, 1); }

void put32(Connection *to, uint32_t value) { put(to, &(uint32_t){htonl(value)}, 4); }

void put_text(Connection *to, const char *format, ...) {
    va_list rest;
    va_start(rest, format);
    to->out_length += vsnprintf(to->out + to->out_length, BUFFER_BYTES - to->out_length, format, rest);
    va_end(rest);
    if (to->out_length >= BUFFER_BYTES) fail("the output buffer is full");
}

void set32(Connection *to, int offset, uint32_t value) { memcpy(to->out + offset, &(uint32_t){htonl(value)}, 4); }

int32_t get32(const char *data) {
    uint32_t value;
    memcpy(&value, data, 4);
    return (int32_t)ntohl(value);
}

void expect(Connection *from, Caller *caller, uint64_t tag) {
    if (from->tail - from->head == PENDING_MAX) fail("a server is %d requests behind", PENDING_MAX);
    from->pending[from->tail++ % PENDING_MAX] = (Pending){caller, tag};
}

Pending answered(Connection *from) {
    if (from->head == from->tail) fail("a response without a request");
    return from->pending[from->head++ % PENDING_MAX];
}
