/* Failpoints for a program that was built without any: the file HELIOFS_FAILPOINT names a system call and the beginning of a path,
 * and the process that gets there is killed, waits, or is told EIO. failpoint.rs writes the file. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static struct {
    int32_t left; /* The call that takes this to 0 fails. */
    char call, when, action;
    char path[PATH_MAX];
} *point;

__attribute__((constructor)) static void open_failpoint(void) {
    const char *path = getenv("HELIOFS_FAILPOINT");
    int file = path ? open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600) : -1;
    void *shared = MAP_FAILED;
    if (file >= 0 && !ftruncate(file, sizeof *point))
        shared = mmap(NULL, sizeof *point, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (shared == MAP_FAILED)
        abort();
    close(file);
    point = shared;
}

/* Whether this call is the one. It is about `path`, or else about the open `file`. */
static int is_hit(char call, int file, const char *path) {
    char link[32], found[PATH_MAX];
    if (!point || __atomic_load_n(&point->left, __ATOMIC_ACQUIRE) <= 0 || point->call != call)
        return 0;
    if (!path) {
        snprintf(link, sizeof link, "/proc/self/fd/%d", file);
        ssize_t length = readlink(link, found, sizeof found - 1);
        found[length < 0 ? 0 : length] = 0;
        path = found;
    }
    return !strncmp(path, point->path, strlen(point->path)) && !__atomic_sub_fetch(&point->left, 1, __ATOMIC_ACQ_REL);
}

/* Acts if it is time to; whether the call is to fail. */
static int fails(char when) {
    if (point->when != when)
        return 0;
    if (point->action == 'k')
        raise(SIGKILL);
    if (point->action == 'w') {
        sleep(3);
        return 0;
    }
    errno = EIO;
    return 1;
}

#define AROUND(hit, call)                   \
    if (!(hit))                             \
        return call;                        \
    if (fails('b'))                         \
        return -1;                          \
    long result = call;                     \
    return fails('a') ? -1 : result

int fsync(int file) { AROUND(is_hit('s', file, NULL), syscall(SYS_fsync, file)); }

int fdatasync(int file) { AROUND(is_hit('s', file, NULL), syscall(SYS_fdatasync, file)); }

int rename(const char *from, const char *to) { AROUND(is_hit('r', -1, to), renameat(AT_FDCWD, from, AT_FDCWD, to)); }

/* The one that is hit writes half of its bytes: a torn record. */
ssize_t write(int file, const void *bytes, size_t length) {
    int hit = is_hit('w', file, NULL);
    AROUND(hit, syscall(SYS_write, file, bytes, hit ? (length + 1) / 2 : length));
}
