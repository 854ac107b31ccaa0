/* Makes each fdatasync of a process take MILLIS longer. Load it with LD_PRELOAD. */
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd) {
    usleep(MILLIS * 1000);
    return syscall(SYS_fdatasync, fd);
}
