/* Preloaded into each process of lockstep.py: it runs the main thread's event loop in turns, on a virtual clock. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/aio_abi.h>
#include <poll.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

#define NS_PER_S 1000000000LL
#define NS_PER_MS 1000000LL

enum { RUN, INSTRUMENT, ZERO, DUMP }; /* as in lockstep.py */

/* Weak, because valgrind's launcher loads this library too. */
extern int PyGILState_Ensure(void) __attribute__((weak));
extern void PyGILState_Release(int) __attribute__((weak));
extern ssize_t PyGC_Collect(void) __attribute__((weak));

static long (*real_syscall)(long, ...);
static int channel;
static int64_t now_ns;

__attribute__((constructor)) static void set_up(void) {
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    channel = atoi(getenv("LOCKSTEP_FD"));
    now_ns = atoll(getenv("LOCKSTEP_NS"));
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    (void)clock;
    *time = (struct timespec){now_ns / NS_PER_S, now_ns % NS_PER_S};
    return 0;
}

/* Completes a sync by AIO before returning, so that the speed of the disk does not matter. */
long syscall(long number, ...) {
    long words[6];
    va_list arguments;
    va_start(arguments, number);
    for (int n = 0; n < 6; n++) words[n] = va_arg(arguments, long);
    va_end(arguments);
    long result = real_syscall(number, words[0], words[1], words[2], words[3], words[4], words[5]);
    if (number == SYS_io_submit && result == 1) {
        struct iocb *request = *(struct iocb **)words[2];
        poll(&(struct pollfd){.fd = request->aio_resfd, .events = POLLIN}, 1, -1);
    }
    return result;
}

static void collect_garbage(void) {
    int state = PyGILState_Ensure();
    PyGC_Collect();
    PyGILState_Release(state);
}

/* Reports when the loop's next timer is due and whether it has worked, and obeys commands until its next turn. */
static void wait_for_turn(int64_t due_ns, int has_worked) {
    for (;;) {
        int64_t report[2] = {due_ns, has_worked}, order[2];
        if (write(channel, report, sizeof report) < 0 || read(channel, order, sizeof order) <= 0) _exit(1);
        now_ns = order[0];
        switch (order[1]) {
        case RUN:
            return;
        case INSTRUMENT:
            collect_garbage(); /* so that the collections that follow do not depend on the start */
            CALLGRIND_START_INSTRUMENTATION;
            break;
        case ZERO:
            CALLGRIND_ZERO_STATS;
            break;
        case DUMP:
            CALLGRIND_DUMP_STATS;
            break;
        }
    }
}

int epoll_pwait(int fd, struct epoll_event *events, int limit, int timeout_ms, const sigset_t *mask) {
    if (gettid() != getpid()) return real_syscall(SYS_epoll_pwait, fd, events, limit, timeout_ms, mask, _NSIG / 8);
    int64_t due_ns = timeout_ms < 0 ? INT64_MAX : now_ns + timeout_ms * NS_PER_MS;
    for (int has_worked = 1;; has_worked = 0) {
        wait_for_turn(due_ns, has_worked);
        int count = real_syscall(SYS_epoll_pwait, fd, events, limit, 0, mask, _NSIG / 8);
        if (count || now_ns >= due_ns) return count;
    }
}

int epoll_wait(int fd, struct epoll_event *events, int limit, int timeout_ms) {
    return epoll_pwait(fd, events, limit, timeout_ms, NULL);
}
