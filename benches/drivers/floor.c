// The floor: the least that a durable quorum costs on this machine. It decides nothing and keeps no locks.
//
//     floor FILE PORT [FOLLOWER_PORT FOLLOWER_PORT]
//
// The leader reads all waiting requests, sends them to both followers, commits them as one SQLite row with RaftLock's settings,
// waits for one follower to do the same, and responds. It serves one connection at a time.
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

// The sizes of requests and responses are also in peers/floor.c.
enum { REQUEST_BYTES = 32, RESPONSE_BYTES = 16, FOLLOWERS = 2 };

static sqlite3_stmt *insert;
static char buffer[1 << 20];

static void must(int is_ok, const char *what) {
    if (is_ok) return;
    perror(what);
    exit(1);
}

static void open_log(const char *path) {
    // The large row grows the write-ahead log to its steady size, so that no fsync has to extend the file.
    const char *schema = "PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL;"
                         "PRAGMA wal_autocheckpoint=2048; CREATE TABLE log(idx INTEGER PRIMARY KEY, data BLOB);"
                         "INSERT INTO log(data) VALUES(zeroblob(9000000)); DELETE FROM log";
    sqlite3 *db;
    must(sqlite3_open(path, &db) == SQLITE_OK, "open");
    must(sqlite3_exec(db, schema, NULL, NULL, NULL) == SQLITE_OK, "schema");
    must(sqlite3_prepare_v2(db, "INSERT INTO log(data) VALUES(?1)", -1, &insert, NULL) == SQLITE_OK, "prepare");
}

static void commit(int length) {
    sqlite3_bind_blob(insert, 1, buffer, length, SQLITE_STATIC);
    must(sqlite3_step(insert) == SQLITE_DONE, "insert");
    sqlite3_reset(insert);
}

static int without_delay(int fd) {
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    return fd;
}

static struct sockaddr_in loopback(const char *port) {
    return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(atoi(port)), .sin_addr = {htonl(INADDR_LOOPBACK)}};
}

// Acknowledges each commit with the number of bytes committed so far.
static void follow(int leader) {
    for (long total = 0, length; (length = read(leader, buffer, sizeof buffer)) > 0;) {
        commit(length);
        total += length;
        must(write(leader, &total, sizeof total) > 0, "acknowledge");
    }
}

static void await_quorum(struct pollfd *followers, long total) {
    for (long acknowledged = 0, acks[512]; acknowledged < total;) {
        poll(followers, FOLLOWERS, -1);
        for (int i = 0; i < FOLLOWERS; i++) {
            if (!followers[i].revents) continue;
            long count = read(followers[i].fd, acks, sizeof acks) / (long)sizeof *acks;
            must(count > 0, "follower");
            if (acks[count - 1] > acknowledged) acknowledged = acks[count - 1];
        }
    }
}

static void lead(int client, struct pollfd *followers) {
    static long total;
    for (long length; (length = read(client, buffer, sizeof buffer)) > 0;) {
        for (int i = 0; i < FOLLOWERS; i++) must(write(followers[i].fd, buffer, length) == length, "replicate");
        commit(length);
        long answered = total / REQUEST_BYTES;
        total += length;
        await_quorum(followers, total);
        send(client, buffer, (total / REQUEST_BYTES - answered) * RESPONSE_BYTES, MSG_NOSIGNAL);
    }
    close(client);
}

int main(int argc, char **argv) {
    if (argc != 3 && argc != 3 + FOLLOWERS) {
        fputs("usage: floor FILE PORT [FOLLOWER_PORT FOLLOWER_PORT]\n", stderr);
        return 2;
    }
    open_log(argv[1]);
    struct pollfd followers[FOLLOWERS];
    for (int i = 0; i < argc - 3; i++) {
        struct sockaddr_in address = loopback(argv[3 + i]);
        followers[i] = (struct pollfd){.fd = without_delay(socket(AF_INET, SOCK_STREAM, 0)), .events = POLLIN};
        while (connect(followers[i].fd, (struct sockaddr *)&address, sizeof address)) usleep(10000);
    }
    struct sockaddr_in address = loopback(argv[2]);
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    must(!bind(listener, (struct sockaddr *)&address, sizeof address) && !listen(listener, 8), "listen");
    if (argc == 3) follow(without_delay(accept(listener, NULL, NULL)));
    else for (;;) lead(without_delay(accept(listener, NULL, NULL)), followers);
}
