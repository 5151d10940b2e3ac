/*
 * This library is loaded into a member before libc (LD_PRELOAD). It can move the wall clock and make syncs fail.
 *
 * QUORATE_SHIM is the path of a page of memory that the member shares with the test:
 *
 *     0  int64   nanoseconds to add to CLOCK_REALTIME
 *     8  uint64  0: syncs work
 *                1: fsync and fdatasync fail with EIO and sync nothing
 *                2: fdatasync returns success but syncs nothing, like a disk that loses its cache
 *                3: fdatasync takes 400 ms longer
 *    16  uint64  counter: reads of the wall clock while it was moved
 *    24  uint64  counter: syncs in another mode than 0
 *
 * The monotonic clock does not change.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

struct page {
    volatile int64_t offset_ns;
    volatile uint64_t sync_mode;
    volatile uint64_t moved_clock_reads;
    volatile uint64_t failed_syncs;
};

static struct page *page;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static int (*real_fsync)(int);
static int (*real_fdatasync)(int);

__attribute__((constructor)) static void begin(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_fsync = dlsym(RTLD_NEXT, "fsync");
    real_fdatasync = dlsym(RTLD_NEXT, "fdatasync");
    const char *path = getenv("QUORATE_SHIM");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (file < 0) {
        _exit(97);
    }
    void *at = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    if (at == MAP_FAILED) {
        _exit(98);
    }
    page = at;
}

static int wall(clockid_t clock, struct timespec *time) {
    if (!real_clock_gettime) {
        real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    }
    int result = real_clock_gettime(clock, time);
    int64_t offset = page ? page->offset_ns : 0;
    if (result == 0 && offset != 0) {
        __atomic_fetch_add(&page->moved_clock_reads, 1, __ATOMIC_RELAXED);
        int64_t nanos = time->tv_nsec + offset % 1000000000;
        int64_t seconds = time->tv_sec + offset / 1000000000;
        if (nanos < 0) {
            nanos += 1000000000;
            seconds -= 1;
        } else if (nanos >= 1000000000) {
            nanos -= 1000000000;
            seconds += 1;
        }
        time->tv_sec = seconds;
        time->tv_nsec = nanos;
    }
    return result;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) {
        return wall(clock, time);
    }
    if (!real_clock_gettime) {
        real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    }
    return real_clock_gettime(clock, time);
}

int gettimeofday(struct timeval *restrict time, void *restrict zone) {
    struct timespec now;
    (void)zone;
    int result = wall(CLOCK_REALTIME, &now);
    time->tv_sec = now.tv_sec;
    time->tv_usec = now.tv_nsec / 1000;
    return result;
}

time_t time(time_t *into) {
    struct timespec now;
    wall(CLOCK_REALTIME, &now);
    if (into) {
        *into = now.tv_sec;
    }
    return now.tv_sec;
}

enum { SYNC, FAIL, SKIP, SLOW, HANG };

/* Returns the mode, and counts the call unless it syncs. */
static uint64_t sync_mode(void) {
    uint64_t mode = page ? page->sync_mode : SYNC;
    if (mode != SYNC) {
        __atomic_fetch_add(&page->failed_syncs, 1, __ATOMIC_RELAXED);
    }
    return mode;
}

static int fail(void) {
    errno = EIO;
    return -1;
}

int fsync(int file) { return sync_mode() == FAIL ? fail() : real_fsync(file); }

int fdatasync(int file) {
    switch (sync_mode()) {
    case FAIL:
        return fail();
    case SKIP:
        return 0;
    case SLOW:
        usleep(400000);
        return real_fdatasync(file);
    case HANG:
        while (__atomic_load_n(&page->sync_mode, __ATOMIC_RELAXED) == HANG) {
            usleep(10000);
        }
        return real_fdatasync(file);
    default:
        return real_fdatasync(file);
    }
}
