// A minimal gRPC client. It ignores response headers, and the server's flow control, because a caller has one small request in flight.
#include "grpc.h"

enum { VARINT = 0, LENGTH_DELIMITED = 2 };
enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, SETTINGS = 4, PING = 6, GOAWAY = 7, WINDOW_UPDATE = 8 };
enum { END_STREAM = 1, ACK = 1, END_HEADERS = 4 };
enum { FRAME_HEADER_BYTES = 9, GRPC_HEADER_BYTES = 5, INITIAL_WINDOW_SIZE = 4 };
// Enough for any run.
enum { WINDOW_BYTES = 0x7ffe0000 };

// Protobuf.

void add_number(Message *to, int field, uint64_t value) {
    to->bytes[to->length++] = field << 3 | VARINT;
    for (; value > 127; value >>= 7) to->bytes[to->length++] = value | 128;
    to->bytes[to->length++] = value;
}

void add_bytes(Message *to, int field, const char *data, int length) {
    to->bytes[to->length++] = field << 3 | LENGTH_DELIMITED;
    to->bytes[to->length++] = length;
    memcpy(to->bytes + to->length, data, length);
    to->length += length;
}

void add_text(Message *to, int field, const char *text) { add_bytes(to, field, text, strlen(text)); }

void add_message(Message *to, int field, const Message *inner) { add_bytes(to, field, inner->bytes, inner->length); }

static uint64_t varint(Bytes *from) {
    uint64_t value = 0;
    for (int shift = 0; from->at < from->end && shift < 64; shift += 7) {
        uint8_t byte = *from->at++;
        value |= (uint64_t)(byte & 127) << shift;
        if (byte < 128) return value;
    }
    fail("a response has an invalid varint");
}

bool next_field(Bytes *message, Field *field) {
    if (message->at == message->end) return false;
    uint64_t tag = varint(message);
    *field = (Field){.id = tag >> 3, .number = varint(message)};
    if ((tag & 7) == VARINT) return true;
    if ((tag & 7) != LENGTH_DELIMITED || field->number > (uint64_t)(message->end - message->at)) fail("cannot decode field %d", field->id);
    field->bytes = (Bytes){message->at, message->at + field->number};
    message->at = field->bytes.end;
    return true;
}

Field find_field(Bytes message, int id) {
    for (Field field; next_field(&message, &field);) {
        if (field.id == id) return field;
    }
    return (Field){0};
}

// HTTP/2.

static void frame(Connection *to, int length, int type, int flags, uint32_t stream) {
    put32(to, length << 8 | type);
    put8(to, flags);
    put32(to, stream);
}

// A header enters HPACK's dynamic table when it is first sent, and is one byte from then on. `name` indexes the static table.
static void header(Connection *to, int name, const char *value) {
    for (int i = 0; i < to->header_count; i++) {
        if (to->headers[i] != value) continue;
        put8(to, 0x80 | (61 + to->header_count - i));
        return;
    }
    if (to->header_count == HEADERS_MAX) fail("more than %d different headers", HEADERS_MAX);
    to->headers[to->header_count++] = value;
    put8(to, 0x40 | name);
    put8(to, strlen(value));
    put_text(to, "%s", value);
}

// Responses arrive in any order, so the stream ID indexes the ring of pending requests.
static Caller **caller_of(Connection *connection, uint32_t stream) { return &connection->pending[stream / 2 % pending_max].caller; }

void grpc_connect(Connection *to) {
    put_text(to, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    frame(to, 6, SETTINGS, 0, 0);
    put(to, (char[]){0, INITIAL_WINDOW_SIZE}, 2);
    put32(to, WINDOW_BYTES);
    frame(to, 4, WINDOW_UPDATE, 0, 0);
    put32(to, WINDOW_BYTES);
}

void grpc_call(Connection *to, Caller *caller, const char *path) {
    int start = to->out_length;
    to->stream += to->stream ? 2 : 1;
    *caller_of(to, to->stream) = caller;
    frame(to, 0, HEADERS, END_HEADERS, to->stream);
    put(to, "\x83\x86", 2);  // POST, http
    header(to, 4, path);
    header(to, 1, "127.0.0.1");
    header(to, 31, "application/grpc");
    set32(to, start, (to->out_length - start - FRAME_HEADER_BYTES) << 8 | HEADERS);
}

void grpc_send(Connection *to, const Message *message, bool is_last) {
    frame(to, GRPC_HEADER_BYTES + message->length, DATA, is_last ? END_STREAM : 0, to->stream);
    put8(to, 0);
    put32(to, message->length);
    put(to, message->bytes, message->length);
}

int grpc_parse(Connection *from, char *data, int length, void (*on_message)(Caller *, Bytes), void (*on_end)(Caller *)) {
    if (length < FRAME_HEADER_BYTES) return 0;
    int size = get32(data) >> 8, type = data[3], flags = data[4];
    if (length < FRAME_HEADER_BYTES + size) return 0;
    Caller *caller = *caller_of(from, get32(data + 5));
    const char *payload = data + FRAME_HEADER_BYTES, *end = payload + size;
    if (type == RST_STREAM || type == GOAWAY) fail("the server reset the stream or the connection");
    while (type == DATA && payload < end) {
        const char *message = payload + GRPC_HEADER_BYTES;
        if (message > end || get32(payload + 1) > end - message) fail("a response spans several frames");
        payload = message + get32(payload + 1);
        on_message(caller, (Bytes){message, payload});
    }
    if ((type == DATA || type == HEADERS) && flags & END_STREAM) on_end(caller);
    if (type == SETTINGS && !flags) frame(from, 0, SETTINGS, ACK, 0);
    if (type == PING && !flags) {
        frame(from, size, PING, ACK, 0);
        put(from, payload, size);
    }
    return FRAME_HEADER_BYTES + size;
}
