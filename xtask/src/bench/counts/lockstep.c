// For LD_PRELOAD under callgrind. Makes a node do the same work in every run, on any busy machine.
//
// One thread runs at a time, until it has to wait. Then the next one that is ready gets its turn.
// When none is ready, the node waits for a command from nodes.rs. Only a command moves the clock.
// Random bytes come from $LOCKSTEP_SEED.
//
// A thread that blocks in a call which this file does not replace keeps its turn. That is right
// for the disk. A new way to wait for another thread needs a replacement here.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/futex.h>
#include <linux/seccomp.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

// Times are in nanoseconds.
#define MILLISECOND 1000000L
#define SECOND 1000000000L
#define NEVER INT64_MAX
#define THREADS_MAX 1024

// The function of the C library that this file replaces.
#define REAL(name) \
    ({ static typeof(name) *found; found ? found : (found = dlsym(RTLD_NEXT, #name)); })
// A system call that the node would not make without this file.
#define OWN_CALL(...) ({ long result = REAL(syscall)(__VA_ARGS__); own_calls++; result; })

// A wait ends after its deadline, when `word` no longer has `value`, or when `epoll` has events.
struct wait {
    int64_t deadline;
    _Atomic uint32_t *word;
    uint32_t value;
    int epoll;
};

struct thread {
    pthread_t id;
    void *(*function)(void *);
    void *argument;
    struct wait wait;
    _Atomic uint32_t has_turn;
    _Atomic uint32_t has_ended;
};

static struct thread threads[THREADS_MAX];
static int thread_count;
// Null in a thread that takes no turns: one that is ending, or valgrind's launcher.
static __thread struct thread *self;
// A thread that still frees its memory after its last turn. The next one waits for that.
static pid_t exiting;

static int64_t now = 1800000000 * SECOND;
static unsigned seed;
// Whether a thread has had a turn since the last command.
static bool has_worked;
static _Atomic uint64_t own_calls;

static void fail(const char *why) {
    fprintf(stderr, "lockstep.c: %s\n", why);
    _exit(1);
}

// Turns

// Reports that no thread is ready, and carries out the next command. Standard input is a socket.
static void await_command(void) {
    char command;
    OWN_CALL(SYS_write, STDIN_FILENO, &has_worked, 1);
    if (OWN_CALL(SYS_read, STDIN_FILENO, &command, 1) != 1) fail("the benchmark has ended");

    has_worked = false;
    if (command == 't') now += 10 * MILLISECOND;
    if (command == 'd') {
        char note[32];
        sprintf(note, "own calls %lu", atomic_exchange(&own_calls, 0));
        CALLGRIND_DUMP_STATS_AT(note);
    }
}

static bool is_over(struct wait wait) {
    // Not at the deadline itself: `Condvar::wait_timeout_while` would spin until the clock moves.
    if (wait.deadline < now) return true;
    if (wait.word) return *wait.word != wait.value;
    if (!wait.epoll) return false;

    struct pollfd epoll = {.fd = wait.epoll, .events = POLLIN};
    return OWN_CALL(SYS_ppoll, &epoll, 1, &(struct timespec){0}, NULL, 0) > 0;
}

static struct thread *next_ready(void) {
    for (;;) {
        for (int step = 1; step <= thread_count; step++) {
            struct thread *next = &threads[(self - threads + step) % thread_count];
            if (!next->has_ended && is_over(next->wait)) return next;
        }
        await_command();
    }
}

static void pass_turn(void) {
    struct thread *next = next_ready();
    has_worked = true;
    self->has_turn = false;
    next->has_turn = true;
    OWN_CALL(SYS_futex, &next->has_turn, FUTEX_WAKE_PRIVATE, 1);
}

static void await_turn(void) {
    while (!self->has_turn) OWN_CALL(SYS_futex, &self->has_turn, FUTEX_WAIT_PRIVATE, false, NULL);

    while (exiting && OWN_CALL(SYS_tkill, exiting, 0) == 0) OWN_CALL(SYS_sched_yield);
    exiting = 0;
}

// Lets other threads run until the wait is over. Callgrind does not count these instructions.
static void await(struct wait wait) {
    CALLGRIND_TOGGLE_COLLECT;
    self->wait = wait;
    pass_turn();
    await_turn();
    CALLGRIND_TOGGLE_COLLECT;
}

// Threads

static void *run_thread(void *thread) {
    self = thread;
    CALLGRIND_TOGGLE_COLLECT;
    await_turn();
    CALLGRIND_TOGGLE_COLLECT;

    void *result = self->function(self->argument);

    CALLGRIND_TOGGLE_COLLECT;
    self->has_ended = true;
    exiting = OWN_CALL(SYS_gettid);
    pass_turn();
    self = NULL;
    // Otherwise, callgrind would not count a later thread that gets the same number.
    CALLGRIND_TOGGLE_COLLECT;
    return result;
}

int pthread_create(pthread_t *id, const pthread_attr_t *options, void *(*function)(void *),
                   void *argument) {
    if (thread_count == THREADS_MAX) fail("too many threads; raise THREADS_MAX");
    struct thread *thread = &threads[thread_count++];
    thread->function = function;
    thread->argument = argument;

    if (REAL(pthread_create)(id, options, run_thread, thread)) fail("cannot start a thread");
    thread->id = *id;
    return 0;
}

int pthread_join(pthread_t id, void **result) {
    for (struct thread *thread = threads; self && thread < threads + thread_count; thread++) {
        if (thread->id == id) await((struct wait){NEVER, &thread->has_ended, false});
    }
    return REAL(pthread_join)(id, result);
}

// Waits. Each ends with the real call, which returns at once, so that callgrind counts it.

static int64_t nanoseconds(const struct timespec *time) {
    return time->tv_sec >= NEVER / SECOND ? NEVER : time->tv_sec * SECOND + time->tv_nsec;
}

int epoll_wait(int epoll, struct epoll_event *events, int count, int millis) {
    int64_t deadline = millis < 0 ? NEVER : now + millis * MILLISECOND;
    if (millis != 0) await((struct wait){deadline, .epoll = epoll});
    return REAL(epoll_wait)(epoll, events, count, 0);
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time,
                    struct timespec *rest) {
    await((struct wait){nanoseconds(time) + (flags & TIMER_ABSTIME ? 0 : now)});
    return REAL(clock_nanosleep)(clock, 0, &(struct timespec){0}, rest);
}

int nanosleep(const struct timespec *time, struct timespec *rest) {
    return clock_nanosleep(CLOCK_MONOTONIC, 0, time, rest);
}

// Rust's locks and channels wait for a futex, and change its word before they wake a thread.
long syscall(long number, ...) {
    long args[6];
    va_list list;
    va_start(list, number);
    for (int at = 0; at < 6; at++) args[at] = va_arg(list, long);
    va_end(list);

    static const struct timespec past;
    if (self && number == SYS_futex && (int)args[1] == FUTEX_WAIT_BITSET_PRIVATE) {
        int64_t deadline = args[3] ? nanoseconds((void *)args[3]) : NEVER;
        await((struct wait){deadline, (void *)args[0], args[2]});
        args[3] = (long)&past;
    }
    return REAL(syscall)(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}

// The machine

int clock_gettime(clockid_t clock, struct timespec *time) {
    *time = (struct timespec){now / SECOND, now % SECOND};
    return 0;
}

ssize_t getrandom(void *bytes, size_t count, unsigned flags) {
    ssize_t filled = REAL(syscall)(SYS_getrandom, bytes, count, flags);
    for (ssize_t at = 0; at < filled; at++) ((char *)bytes)[at] = rand_r(&seed);
    return filled;
}

// Reports one core, because the number of a node's threads depends on it.
int sched_getaffinity(pid_t process, size_t size, cpu_set_t *cores) {
    CPU_ZERO_S(size, cores);
    CPU_SET_S(0, size, cores);
    return 0;
}

// Chooses Reno, which sends at once. BBR holds packets back, by the real clock.
int socket(int domain, int type, int protocol) {
    int created = REAL(socket)(domain, type, protocol);
    if (created >= 0) OWN_CALL(SYS_setsockopt, created, IPPROTO_TCP, TCP_CONGESTION, "reno", 4);
    return created;
}

// With prctl(PR_GET_AUXV), rustix finds a vDSO that valgrind 3.19 has removed, and crashes. If the
// call fails, rustix reads /proc/self/auxv, which valgrind has adapted.
static void refuse_get_auxv(void) {
    const uint32_t get_auxv = 0x41555856;
    struct sock_filter steps[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_prctl, 0, 3),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args)),
        BPF_JUMP(BPF_JMP | BPF_JEQ, get_auxv, 0, 1),
        BPF_STMT(BPF_RET, SECCOMP_RET_ERRNO | EINVAL),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof steps / sizeof *steps, steps};

    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter);
}

__attribute__((constructor)) static void begin(void) {
    // The node ends with the benchmark, however that ends.
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (!RUNNING_ON_VALGRIND) return;

    refuse_get_auxv();
    seed = atoi(getenv("LOCKSTEP_SEED"));
    self = &threads[thread_count++];
    await_command();
}
