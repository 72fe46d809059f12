/* A clock of its own for a process: to the time of day is added what the file HELIOFS_CLOCK says, in nanoseconds. Timers go by other
 * clocks, as on a machine whose clock is set. Preloaded; nothing here allocates, since the allocator itself asks for the time. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000LL

static const volatile int64_t *offset;
static int (*wait_until)(pthread_cond_t *, pthread_mutex_t *, const struct timespec *);

__attribute__((constructor)) static void open_clock(void) {
    const char *path = getenv("HELIOFS_CLOCK");
    int file = path ? open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600) : -1;
    void *shared = MAP_FAILED;
    if (file >= 0 && !ftruncate(file, sizeof *offset))
        shared = mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    /* Others with this name are for programs of twenty years ago. */
    wait_until = dlvsym(RTLD_NEXT, "pthread_cond_timedwait", "GLIBC_2.3.2");
    if (!wait_until)
        wait_until = dlsym(RTLD_NEXT, "pthread_cond_timedwait");
    if (shared == MAP_FAILED || !wait_until)
        abort();
    close(file);
    offset = shared;
}

static void shift(struct timespec *time, int64_t by) {
    int64_t all = time->tv_sec * SECOND + time->tv_nsec + by;
    time->tv_sec = all / SECOND;
    time->tv_nsec = all % SECOND;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, clock, now);
    if (!failed && offset && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        shift(now, *offset);
    return failed;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    struct timespec time;
    (void)zone;
    clock_gettime(CLOCK_REALTIME, &time);
    now->tv_sec = time.tv_sec;
    now->tv_usec = time.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *into) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (into)
        *into = now.tv_sec;
    return now.tv_sec;
}

/* The deadline was made of this process's time of day; the kernel goes by the machine's. */
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *until) {
    struct timespec real = *until;
    if (!wait_until) {
        /* jemalloc's thread can get here before the constructor has run. Any wait may end early. */
        pthread_mutex_unlock(mutex);
        sched_yield();
        return pthread_mutex_lock(mutex);
    }
    if (offset)
        shift(&real, -*offset);
    return wait_until(condition, mutex, &real);
}
