// Preloaded into a process: advances CLOCK_REALTIME by as many seconds as CLOCK_AHEAD says.
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_REALTIME) now->tv_sec += atoi(getenv("CLOCK_AHEAD"));
    return result;
}
