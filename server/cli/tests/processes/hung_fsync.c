// Preloaded into a server: blocks every fsync while the file named by HUNG_FSYNC exists.
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int after_hang(long call, int fd) {
    while (access(getenv("HUNG_FSYNC"), F_OK) == 0) usleep(10000);
    return syscall(call, fd);
}

int fsync(int fd) { return after_hang(SYS_fsync, fd); }
int fdatasync(int fd) { return after_hang(SYS_fdatasync, fd); }
