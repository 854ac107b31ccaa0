/* Lets calls of a process hang or fail. Load it with LD_PRELOAD.
 *
 * The file $FAULT has three words: the call (read, write or sync), a part of the path, and an error
 * number. With the number 0, the call hangs until the file is removed. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* The error number for this call, or -1 if it has no fault. */
static int fault_of(const char *call, int fd) {
    char wanted[16], part[256], link[64], path[4096] = {0};
    int number;
    FILE *file = fopen(getenv("FAULT"), "re");
    if (!file) return -1;
    int words = fscanf(file, "%15s %255s %d", wanted, part, &number);
    fclose(file);

    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (words != 3 || strcmp(call, wanted) || readlink(link, path, sizeof path - 1) < 0) return -1;
    const char *name = strrchr(path, '/');
    return name && strstr(name, part) ? number : -1;
}

static int fails(const char *call, int fd) {
    int number;
    while ((number = fault_of(call, fd)) == 0) usleep(20000);
    if (number > 0) errno = number;
    return number > 0;
}

#define REAL(name) ((__typeof__(name) *)dlsym(RTLD_NEXT, #name))

ssize_t pread64(int fd, void *to, size_t bytes, off64_t at) {
    return fails("read", fd) ? -1 : REAL(pread64)(fd, to, bytes, at);
}

ssize_t pwrite64(int fd, const void *from, size_t bytes, off64_t at) {
    return fails("write", fd) ? -1 : REAL(pwrite64)(fd, from, bytes, at);
}

int fsync(int fd) { return fails("sync", fd) ? -1 : REAL(fsync)(fd); }

int fdatasync(int fd) { return fails("sync", fd) ? -1 : REAL(fdatasync)(fd); }
