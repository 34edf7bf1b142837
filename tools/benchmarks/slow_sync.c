/* A preloaded library that counts each fsync and fdatasync, and sleeps for DELAY_NS after it. */
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

_Atomic long slow_sync_calls;

static int sync_and_sleep(long number, int descriptor) {
    struct timespec rest = {DELAY_NS / 1000000000, DELAY_NS % 1000000000};
    if (syscall(number, descriptor) != 0)
        return -1;
    slow_sync_calls++;
    while (nanosleep(&rest, &rest) != 0 && errno == EINTR)
        continue;
    return 0;
}

int fsync(int descriptor) { return sync_and_sleep(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return sync_and_sleep(SYS_fdatasync, descriptor); }
