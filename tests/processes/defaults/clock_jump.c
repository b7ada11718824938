// Preloaded into a process: advances CLOCK_MONOTONIC by as many seconds as the file named by CLOCK_JUMP has bytes.
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    struct stat jump;
    int result = syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_MONOTONIC && stat(getenv("CLOCK_JUMP"), &jump) == 0) now->tv_sec += jump.st_size;
    return result;
}
