// Counts the syncs of every process that preloads it: each appends a byte to the file $SYNC_COUNTS/PID.
// strace would slow every wake-up of the process, and the kernel's tracepoints need privileges.

#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int counted(long call, int descriptor) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%d", getenv("SYNC_COUNTS") ?: "/dev/null", getpid());
    const int counter = open(path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
    if (counter >= 0) {
        [[maybe_unused]] const auto written = write(counter, "s", 1);
        close(counter);
    }
    return (int)syscall(call, descriptor);
}

int fsync(int descriptor) { return counted(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return counted(SYS_fdatasync, descriptor); }
