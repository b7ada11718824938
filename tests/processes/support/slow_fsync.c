// Preloaded into a server: delays every fsync by as many milliseconds as the file named by SLOW_FSYNC has bytes.
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static int after_delay(long call, int fd) {
    struct stat delay;
    for (long began = now_ms(); stat(getenv("SLOW_FSYNC"), &delay) == 0 && now_ms() - began < delay.st_size;) usleep(5000);
    return syscall(call, fd);
}

int fsync(int fd) { return after_delay(SYS_fsync, fd); }
int fdatasync(int fd) { return after_delay(SYS_fdatasync, fd); }
