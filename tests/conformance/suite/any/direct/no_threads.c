// Preloaded into a driver. While the file in NO_THREADS exists, starting a thread fails as it does at a container's PID limit.
// RLIMIT_NPROC cannot do this, because it does not apply to root.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*start)(void *), void *argument) {
    const char *marker = getenv("NO_THREADS");
    if (marker != NULL && access(marker, F_OK) == 0) return EAGAIN;
    __typeof__(pthread_create) *real = dlsym(RTLD_NEXT, "pthread_create");
    return real(thread, attributes, start, argument);
}
