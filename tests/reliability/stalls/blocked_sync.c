/* A preloaded library that delays fsync and fdatasync while another process has locked the file
   that the environment variable STALLS_SYNC_LOCK names. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/file.h>
#include <sys/syscall.h>
#include <unistd.h>

static int wait_and_sync(long number, int descriptor) {
    const char *path = getenv("STALLS_SYNC_LOCK");
    int lock = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (lock >= 0) {
        while (flock(lock, LOCK_SH) != 0 && errno == EINTR)
            continue;
        close(lock);
    }
    return syscall(number, descriptor);
}

int fsync(int descriptor) { return wait_and_sync(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return wait_and_sync(SYS_fdatasync, descriptor); }
