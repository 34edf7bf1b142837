/* A preloaded library that delays fsync and fdatasync while another process has locked the file
   sync.lock in the working directory. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/file.h>
#include <sys/syscall.h>
#include <unistd.h>

static int wait_and_sync(long number, int descriptor) {
    int lock = open("sync.lock", O_RDONLY | O_CLOEXEC);
    if (lock >= 0) {
        while (flock(lock, LOCK_SH) != 0 && errno == EINTR)
            continue;
        close(lock);
    }
    return syscall(number, descriptor);
}

int fsync(int descriptor) { return wait_and_sync(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return wait_and_sync(SYS_fdatasync, descriptor); }
