// The parts of protobuf and HTTP/2 that a gRPC client needs.
#pragma once
#include "load.h"

// No request here is longer than 127 bytes.
typedef struct {
    int length;
    char bytes[128];
} Message;

// A part of a received message.
typedef struct {
    const char *at, *end;
} Bytes;

typedef struct {
    int id;
    uint64_t number;  // of a varint
    Bytes bytes;      // of a string or a message
} Field;

void add_number(Message *, int field, uint64_t value);
void add_bytes(Message *, int field, const char *data, int length);
void add_text(Message *, int field, const char *text);
void add_message(Message *, int field, const Message *inner);
// Consumes one field of the message. Returns false at its end.
bool next_field(Bytes *message, Field *);
// The first field with this number, or all zeros.
Field find_field(Bytes message, int id);

void grpc_connect(Connection *);
// Starts a call. The path must be a constant, because its address identifies it in HPACK's table.
void grpc_call(Connection *, Caller *, const char *path);
// Sends a message on the connection's newest call.
void grpc_send(Connection *, const Message *, bool is_last);
// Like `parse` of a Protocol.
int grpc_parse(Connection *, char *data, int length, void (*on_message)(Caller *, Bytes), void (*on_end)(Caller *));
