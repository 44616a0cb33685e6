/* Delays the writes and flushes of a process. See slow_disk.py. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

/* The C library's function. It is looked up once, so that a benchmark does not pay for that in each call. */
#define REAL(name) ({ static __typeof__(&name) found; found ? found : (found = dlsym(RTLD_NEXT, #name)); })

enum { WRITE, FLUSH, KINDS };
enum { STEP_MS = 10 };
static volatile int *delays_ms;

__attribute__((constructor)) static void map_delays(void) {
    int fd = open(getenv("TRMQTEST_DISK_DELAYS"), O_RDONLY);
    delays_ms = mmap(0, KINDS * sizeof(int), PROT_READ, MAP_SHARED, fd, 0);
    close(fd);
}

/* In steps, so that a call that hangs goes on when the disk heals. */
static void delay(int kind) {
    for (int waited_ms = 0, left_ms; (left_ms = delays_ms[kind] - waited_ms) > 0; waited_ms += STEP_MS) {
        usleep(1000 * (left_ms < STEP_MS ? left_ms : STEP_MS));
    }
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at) { delay(WRITE); return REAL(pwrite64)(fd, data, size, at); }
int fsync(int fd) { delay(FLUSH); return REAL(fsync)(fd); }
int fdatasync(int fd) { delay(FLUSH); return REAL(fdatasync)(fd); }
int msync(void *at, size_t size, int flags) { delay(FLUSH); return REAL(msync)(at, size, flags); }  /* Apache maps its log */
int syncfs(int fd) { delay(FLUSH); return REAL(syncfs)(fd); }
