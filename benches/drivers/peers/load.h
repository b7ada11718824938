// What the event loop in main.c and the wire protocols share.
#pragma once
#define _GNU_SOURCE
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

// Redlock has three connections for each caller.
enum { CALLERS_MAX = 4096, CONNECTIONS_MAX = 3 * CALLERS_MAX, HEADERS_MAX = 8 };

// One loop of acquire and release.
typedef struct {
    int id;
    uint64_t pair;  // counts the pairs that it has begun
    char name[32];  // of its lock
    // The protocol's state.
    int step, votes;
    uint64_t lease, token;
    char key[128];
} Caller;

typedef struct {
    Caller *caller;
    uint64_t tag;
} Pending;

typedef struct {
    int fd, in_length, out_length;
    char *in, *out;
    Pending *pending;  // a ring of the unanswered requests, oldest first
    unsigned head, tail;
    // HTTP/2: the newest stream, and HPACK's dynamic table.
    uint32_t stream;
    const char *headers[HEADERS_MAX];
    int header_count;
} Connection;

// Only `acquire`, `release` and `parse` are required.
typedef struct {
    const char *name;
    void (*open)(Connection *);
    void (*acquire)(Caller *);
    void (*release)(Caller *);
    // Handles one message and returns its length, or 0 if it is incomplete.
    int (*parse)(Connection *, char *data, int length);
    void (*close)(Connection *);
} Protocol;

extern const Protocol floor_protocol, gateway_protocol, redlock_protocol;
extern const Protocol etcd_protocol, zookeeper_protocol, postgresql_protocol, raftlock_stream_protocol, raftlock_json_protocol;

// main.c
extern Caller callers[CALLERS_MAX];
extern Connection connections[CONNECTIONS_MAX];
extern int caller_count, connection_count;
extern bool is_hot;
// The load starts when this many setup requests have been answered.
extern int setups_pending;
Connection *connection_of(const Caller *);
void acquired(Caller *);
void released(Caller *);

// connection.c
// The capacities of each connection.
extern int buffer_bytes;
extern unsigned pending_max;
void allocate_buffers(void);
// Takes the next connection that has output, or returns NULL. Its output must then be sent.
Connection *next_unsent(void);
_Noreturn void fail(const char *format, ...) __attribute__((format(printf, 1, 2)));
void put(Connection *, const void *data, int length);
void put8(Connection *, uint8_t);
void put32(Connection *, uint32_t);
void put_text(Connection *, const char *format, ...) __attribute__((format(printf, 2, 3)));
void set32(Connection *, int offset, uint32_t);
int32_t get32(const char *);
void expect(Connection *, Caller *, uint64_t tag);
Pending answered(Connection *);
