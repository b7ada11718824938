/* A preloaded library that simulates clock slewing by a time daemon, for one process. From the start of the process,
 * CLOCK_MONOTONIC and CLOCK_BOOTTIME run SLEWED_RATE times as fast as CLOCK_MONOTONIC_RAW. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static double rate = 1;
static struct timespec began[2];

static int is_slewed(clockid_t id) { return id == CLOCK_MONOTONIC || id == CLOCK_BOOTTIME; }

__attribute__((constructor)) static void begin(void) {
    syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &began[0]);
    syscall(SYS_clock_gettime, CLOCK_BOOTTIME, &began[1]);
    const char *given = getenv("SLEWED_RATE");
    if (given) rate = atof(given);
}

int clock_gettime(clockid_t id, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, id, now);
    if (failed || !is_slewed(id)) return failed;
    const struct timespec *from = &began[id == CLOCK_BOOTTIME];
    double passed = (now->tv_sec - from->tv_sec) * 1e9 + (now->tv_nsec - from->tv_nsec);
    long long ns = from->tv_nsec + (long long)(passed * rate);
    now->tv_sec = from->tv_sec + ns / 1000000000;
    now->tv_nsec = ns % 1000000000;
    return 0;
}
