// Preloaded into a node. Its syncs wait for as long as the file that HELIOFS_HUNG names exists.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_later(long call, int descriptor) {
    while (access(getenv("HELIOFS_HUNG"), F_OK) == 0) {
        usleep(10000);
    }
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return sync_later(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return sync_later(SYS_fdatasync, descriptor); }
