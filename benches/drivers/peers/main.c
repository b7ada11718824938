// A load generator that costs as little CPU as possible: one thread, the raw wire protocols, and one write for all waiting requests of
// a connection.
//
//     load PROTOCOL pairs|hot CALLERS SECONDS CONNECTIONS PORT...
//
// It prints what ../README.md describes. It then keeps its connections until stdin closes, because PostgreSQL's CPU time is in
// processes that exit with them.
#include "load.h"

#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

// Connections that are set up concurrently: fewer than any server's listen backlog.
enum { CONNECTING_MAX = 48, EVENTS_MAX = 1024 };

Caller callers[CALLERS_MAX];
Connection connections[CONNECTIONS_MAX];
int caller_count, connection_count, setups_pending;
bool is_hot;

static const Protocol *protocol;
static int epoll;
static long pairs_done;
static double deadline;
// The number of callers that are in a pair.
static int busy_count;
// When each pair ended. There is room for several minutes of one caller.
enum { ENDS_MAX = 1 << 20 };
static double ends[ENDS_MAX];

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void begin_pair(Caller *caller) {
    caller->pair++;
    protocol->acquire(caller);
}

Connection *connection_of(const Caller *caller) { return &connections[caller->id % connection_count]; }

void acquired(Caller *caller) { protocol->release(caller); }

void released(Caller *caller) {
    if (caller_count == 1 && pairs_done < ENDS_MAX) ends[pairs_done] = now();
    pairs_done++;
    if (now() < deadline) begin_pair(caller);
    else busy_count--;
}

static void send_all(void) {
    for (Connection *to; (to = next_unsent());) {
        if (write(to->fd, to->out, to->out_length) != to->out_length) fail("cannot write to the server");
        to->out_length = 0;
    }
}

static void receive(Connection *from) {
    if (from->in_length == buffer_bytes) fail("the input buffer is full");
    int length = read(from->fd, from->in + from->in_length, buffer_bytes - from->in_length), parsed = 0;
    if (length <= 0) fail("the server closed the connection");
    from->in_length += length;
    while (parsed < from->in_length && (length = protocol->parse(from, from->in + parsed, from->in_length - parsed))) parsed += length;
    from->in_length -= parsed;
    memmove(from->in, from->in + parsed, from->in_length);
}

static void exchange(void) {
    static struct epoll_event events[EVENTS_MAX];
    send_all();
    for (int i = 0, count = epoll_wait(epoll, events, EVENTS_MAX, -1); i < count; i++) receive(events[i].data.ptr);
}

static long run(double seconds) {
    deadline = now() + seconds;
    pairs_done = 0;
    for (; busy_count < caller_count; busy_count++) begin_pair(&callers[busy_count]);
    while (busy_count) exchange();
    return pairs_done;
}

static void connect_to(Connection *to, const char *port) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(port)), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    to->fd = socket(AF_INET, SOCK_STREAM, 0);
    if (to->fd < 0) fail("cannot open %d connections: %s; raise `ulimit -n`", connection_count, strerror(errno));
    if (connect(to->fd, (struct sockaddr *)&address, sizeof address)) fail("cannot connect to port %s: %s", port, strerror(errno));
    setsockopt(to->fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    epoll_ctl(epoll, EPOLL_CTL_ADD, to->fd, &(struct epoll_event){.events = EPOLLIN, .data.ptr = to});
    if (protocol->open) protocol->open(to);
}

static void close_sessions(void) {
    for (int i = 0; i < connection_count; i++) protocol->close(&connections[i]);
    send_all();
    for (int i = 0; i < connection_count; i++) {
        if (read(connections[i].fd, connections[i].in, buffer_bytes) < 0) fail("cannot close the session");
    }
}

static const Protocol *protocol_named(const char *name) {
    const Protocol *all[] = {&floor_protocol,     &gateway_protocol,    &redlock_protocol,         &etcd_protocol,
                             &zookeeper_protocol, &postgresql_protocol, &raftlock_stream_protocol, &raftlock_json_protocol};
    for (size_t i = 0; i < sizeof all / sizeof *all; i++) {
        if (!strcmp(name, all[i]->name)) return all[i];
    }
    fail("unknown protocol: %s", name);
}

static int count_of(const char *what, const char *text, int most) {
    int count = atoi(text);
    if (count < 1 || count > most) fail("%s must be between 1 and %d, got %s", what, most, text);
    return count;
}

int main(int argc, char **argv) {
    if (argc < 7) fail("usage: load PROTOCOL pairs|hot CALLERS SECONDS CONNECTIONS PORT...");
    protocol = protocol_named(argv[1]);
    is_hot = !strcmp(argv[2], "hot");
    if (!is_hot && strcmp(argv[2], "pairs")) fail("unknown workload: %s", argv[2]);
    caller_count = count_of("callers", argv[3], CALLERS_MAX);
    double seconds = atof(argv[4]);
    connection_count = count_of("connections", argv[5], CONNECTIONS_MAX);

    epoll = epoll_create1(0);
    allocate_buffers();
    for (int i = 0; i < caller_count; i++) {
        callers[i].id = i;
        sprintf(callers[i].name, "lock%04d", is_hot ? 0 : i);
    }
    for (int i = 0; i < connection_count; i++) {
        connect_to(&connections[i], argv[6 + i % (argc - 6)]);
        while (setups_pending >= CONNECTING_MAX) exchange();
    }
    while (setups_pending) exchange();

    run(seconds / 10);
    puts("start");
    fflush(stdout);
    double began = now();
    long pairs = run(seconds);
    printf("%ld %f\n", pairs, now() - began);
    fflush(stdout);

    getchar();
    for (long i = 0; caller_count == 1 && i < pairs && i < ENDS_MAX; i++) printf("%.0f\n", (ends[i] - (i ? ends[i - 1] : began)) * 1e6);
    if (protocol->close) close_sessions();
}
