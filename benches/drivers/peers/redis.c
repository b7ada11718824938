// Redis locks through RaftLock's gateway, and as Redlock. Neither has a queue. Only the gateway supports `hot`, in which callers poll
// without a pause.
#include "load.h"

#include <inttypes.h>
#include <unistd.h>

// The tag of a caller's request has its step in the low bits, and its pair above them.
enum { ACQUIRE, RELEASE, PING, STEP_BITS = 2 };
enum { REDLOCK_SERVERS = 3, REDLOCK_QUORUM = 2 };

static void command(Connection *to, int count, const char **words) {
    put_text(to, "*%d\r\n", count);
    for (int i = 0; i < count; i++) put_text(to, "$%zu\r\n%s\r\n", strlen(words[i]), words[i]);
}

// The response shows that the server has accepted the connection.
static void ping(Connection *to) {
    command(to, 1, (const char *[]){"PING"});
    expect(to, NULL, PING);
    setups_pending++;
}

static uint64_t tag_of(const Caller *caller) { return caller->pair << STEP_BITS | caller->step; }

static void request(Caller *caller, int step) {
    // Redlock's slowest server may still have the previous run's keys, so each run has its own.
    static int pid;
    if (!pid) pid = getpid();
    if (!caller->key[0]) sprintf(caller->key, "%s-%d", caller->name, pid);
    char owner[24];
    sprintf(owner, "%" PRIu64, caller->pair);
    caller->step = step;
    caller->votes = 0;
    Connection *first = connections + caller->id % (connection_count / REDLOCK_SERVERS) * REDLOCK_SERVERS;
    for (Connection *to = first; to < first + REDLOCK_SERVERS; to++) {
        // DELEX, new in Redis 8.4, compares and deletes without a script.
        if (step == ACQUIRE) command(to, 6, (const char *[]){"SET", caller->key, owner, "NX", "EX", "30"});
        else command(to, 4, (const char *[]){"DELEX", caller->key, "IFEQ", owner});
        expect(to, caller, tag_of(caller));
    }
}

static void step_done(Caller *caller) {
    if (caller->step == ACQUIRE) acquired(caller);
    else released(caller);
}

// The length of a one-line response. No lock is contended, so anything but success is a failure.
static int success_length(char *data, int length) {
    char *end = memchr(data, '\n', length);
    if (!end) return 0;
    if (data[0] != '+' && (data[0] != ':' || data[1] == '0')) fail("Redis responded with %.*s", (int)(end - data), data);
    return end + 1 - data;
}

static int parse(Connection *from, char *data, int length) {
    int used = success_length(data, length);
    if (used) step_done(answered(from).caller);
    return used;
}

// RaftLock's gateway, with the commands of the common lock libraries: a release is a script, which the gateway must run.

static const char RELEASE_SCRIPT[] = "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end return redis.call('DEL', KEYS[1])";

static void gateway_request(Caller *caller, int step) {
    Connection *to = connection_of(caller);
    char owner[40];
    sprintf(owner, "%d-%" PRIu64, caller->id, caller->pair);
    caller->step = step;
    if (step == ACQUIRE) command(to, 6, (const char *[]){"SET", caller->name, owner, "NX", "PX", "30000"});
    else command(to, 5, (const char *[]){"EVAL", RELEASE_SCRIPT, "1", caller->name, owner});
    expect(to, caller, tag_of(caller));
}

static void gateway_acquire(Caller *caller) { gateway_request(caller, ACQUIRE); }

static void gateway_release(Caller *caller) { gateway_request(caller, RELEASE); }

static int gateway_parse(Connection *from, char *data, int length) {
    const int nil_length = sizeof "$-1\r\n" - 1;
    if (!is_hot || data[0] != '$') return parse(from, data, length);
    if (length < nil_length) return 0;
    gateway_acquire(answered(from).caller);
    return nil_length;
}

const Protocol gateway_protocol = {.name = "gateway", .acquire = gateway_acquire, .release = gateway_release, .parse = gateway_parse};

// Redlock: asks all servers concurrently, and continues when a majority has responded.

static void redlock_open(Connection *to) {
    if (connection_count % REDLOCK_SERVERS) fail("connections must be a multiple of %d, got %d", REDLOCK_SERVERS, connection_count);
    ping(to);
}

static void redlock_acquire(Caller *caller) { request(caller, ACQUIRE); }

static void redlock_release(Caller *caller) { request(caller, RELEASE); }

static int redlock_parse(Connection *from, char *data, int length) {
    int used = success_length(data, length);
    if (!used) return 0;
    Pending pending = answered(from);
    if (pending.tag == PING) setups_pending--;
    else if (pending.tag == tag_of(pending.caller) && ++pending.caller->votes == REDLOCK_QUORUM) step_done(pending.caller);
    return used;
}

const Protocol redlock_protocol = {
    .name = "redlock", .open = redlock_open, .acquire = redlock_acquire, .release = redlock_release, .parse = redlock_parse};
