// Measures the physical limit for one client of three nodes on this machine:
//
//     floor read|write DIR SECONDS
//
// The nodes are processes that make only the system calls which an operation needs. The client
// sends a message to the leader, which passes it on to both followers. The leader replies when two
// of the three nodes have the message.
//
// - For a confirmed read, a node has a message as soon as it arrives.
// - For a replicated write, it must first append the message to a file in DIR, and sync the file.
//   As in raft-kv, a second thread does that.
//
// The output is one line of JSON, with the field names of etcd-load.

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum {
    FOLLOWERS = 2,
    NODES = 3,
    MAJORITY = 2,
    // About the size of a put with a value of 256 bytes.
    MESSAGE_BYTES = 400,
    // How many messages a node reads with one call, if it is behind.
    MESSAGES_AT_ONCE = 256,
    PAGE_BYTES = 4096,
    CHUNK_BYTES = 1 << 20,
    LOG_BYTES = 16 << 20,
    WARM_UP_OPERATIONS = 300,
    // A measurement ends early after this many.
    OPERATIONS_MAX = 1 << 22,
};

#define CHECK(condition)                     \
    do {                                     \
        if (!(condition)) {                  \
            perror("floor: " #condition);    \
            _exit(1);                        \
        }                                    \
    } while (0)

static bool is_write;
static const char *dir;

// The network

struct message {
    uint64_t index;
    char padding[MESSAGE_BYTES - sizeof(uint64_t)];
};

// Makes a TCP connection over the loopback interface.
static void connect_pair(int ends[2]) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    socklen_t length = sizeof address;
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    CHECK(bind(listener, (struct sockaddr *)&address, length) == 0);
    CHECK(listen(listener, 1) == 0);
    CHECK(getsockname(listener, (struct sockaddr *)&address, &length) == 0);

    ends[0] = socket(AF_INET, SOCK_STREAM, 0);
    CHECK(connect(ends[0], (struct sockaddr *)&address, length) == 0);
    CHECK((ends[1] = accept(listener, NULL, NULL)) >= 0);
    close(listener);

    int on = 1;
    for (int i = 0; i < 2; i++) {
        CHECK(setsockopt(ends[i], IPPROTO_TCP, TCP_NODELAY, &on, sizeof on) == 0);
    }
}

static void send_index(int socket, uint64_t index) {
    struct message message = {.index = index};
    CHECK(send(socket, &message, MESSAGE_BYTES, 0) == MESSAGE_BYTES);
}

// Waits for a message, and returns the newest index that has arrived. Ends the process if the other
// end is closed.
static uint64_t receive_index(int socket) {
    static struct message messages[MESSAGES_AT_ONCE];
    ssize_t bytes = recv(socket, messages, sizeof messages, 0);
    if (bytes <= 0) {
        _exit(1);
    }

    if (bytes % MESSAGE_BYTES != 0) {
        ssize_t rest = MESSAGE_BYTES - bytes % MESSAGE_BYTES;
        CHECK(recv(socket, (char *)messages + bytes, rest, MSG_WAITALL) == rest);
        bytes += rest;
    }
    return messages[bytes / MESSAGE_BYTES - 1].index;
}

// The log of a node

struct log {
    int file;
    _Atomic uint64_t received, durable;
    // The node wakes the writer with the semaphore, and the writer wakes the node with the eventfd.
    sem_t has_work;
    int has_synced;
};

static char chunk[CHUNK_BYTES];

// Makes a file without a name. It is written in advance, so that a sync allocates nothing.
static int prepare_file(void) {
    char *path;
    CHECK(asprintf(&path, "%s/floor-XXXXXX", dir) > 0);
    int file = mkstemp(path);
    CHECK(file >= 0 && unlink(path) == 0);
    free(path);

    for (off_t at = 0; at < LOG_BYTES; at += CHUNK_BYTES) {
        CHECK(pwrite(file, chunk, CHUNK_BYTES, at) == CHUNK_BYTES);
    }
    CHECK(fsync(file) == 0);
    return file;
}

static void *run_writer(void *argument) {
    struct log *log = argument;
    memset(chunk, 1, MESSAGE_BYTES);

    off_t end = 0;
    while (sem_wait(&log->has_work) == 0) {
        uint64_t index = log->received;
        if (index == log->durable) {
            continue;
        }

        // Like raft-log, write up to the end of the page.
        off_t page_end = (end + MESSAGE_BYTES + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES;
        CHECK(pwrite(log->file, chunk, page_end - end, end) == page_end - end);
        CHECK(fdatasync(log->file) == 0);
        end = (end + MESSAGE_BYTES) % (LOG_BYTES - PAGE_BYTES);

        log->durable = index;
        CHECK(eventfd_write(log->has_synced, 1) == 0);
    }
    return NULL;
}

static void open_log(struct log *log) {
    CHECK((log->has_synced = eventfd(0, 0)) >= 0);
    if (!is_write) {
        return;
    }

    log->file = prepare_file();
    CHECK(sem_init(&log->has_work, 0, 0) == 0);
    pthread_t writer;
    CHECK(pthread_create(&writer, NULL, run_writer, log) == 0);
}

static void append(struct log *log, uint64_t index) {
    log->received = index;
    if (is_write) {
        CHECK(sem_post(&log->has_work) == 0);
    } else {
        log->durable = index;
    }
}

// The nodes

// Replies to the messages from `sender`. Only the leader has followers.
static void run_node(int sender, const int *followers, int follower_count) {
    static struct log log;
    open_log(&log);

    enum { SENDER, WRITER, FIRST_FOLLOWER };
    struct pollfd sources[FIRST_FOLLOWER + FOLLOWERS] = {
        [SENDER] = {.fd = sender, .events = POLLIN},
        [WRITER] = {.fd = log.has_synced, .events = POLLIN},
    };
    for (int i = 0; i < follower_count; i++) {
        sources[FIRST_FOLLOWER + i] = (struct pollfd){.fd = followers[i], .events = POLLIN};
    }

    int copies_needed = follower_count > 0 ? MAJORITY : 1;
    uint64_t matched[FOLLOWERS] = {0};
    uint64_t replied = 0;
    while (poll(sources, FIRST_FOLLOWER + follower_count, -1) > 0) {
        if (sources[SENDER].revents) {
            uint64_t index = receive_index(sender);
            for (int i = 0; i < follower_count; i++) {
                send_index(followers[i], index);
            }
            append(&log, index);
        }
        if (sources[WRITER].revents) {
            eventfd_t count;
            CHECK(eventfd_read(log.has_synced, &count) == 0);
        }

        // A follower that is behind acknowledges what it has. The leader never has more than one
        // open message, because the client waits.
        uint64_t index = follower_count > 0 ? log.received : log.durable;
        int copies = log.durable >= index;
        for (int i = 0; i < follower_count; i++) {
            if (sources[FIRST_FOLLOWER + i].revents) {
                matched[i] = receive_index(followers[i]);
            }
            copies += matched[i] >= index;
        }

        if (copies >= copies_needed && index > replied) {
            send_index(sender, index);
            replied = index;
        }
    }
}

// Starts a node, which ends with this process. Returns a connection to it.
static int start_node(pid_t *pid, const int *followers, int follower_count) {
    int ends[2];
    connect_pair(ends);
    CHECK((*pid = fork()) >= 0);

    if (*pid == 0) {
        CHECK(prctl(PR_SET_PDEATHSIG, SIGKILL) == 0);
        close(ends[0]);
        run_node(ends[1], followers, follower_count);
        _exit(1);
    }
    close(ends[1]);
    return ends[0];
}

// The client

static double microseconds(clockid_t clock) {
    struct timespec time;
    CHECK(clock_gettime(clock, &time) == 0);
    return time.tv_sec * 1e6 + time.tv_nsec / 1e3;
}

static double processor_time(const pid_t nodes[NODES]) {
    double sum = 0;
    for (int i = 0; i < NODES; i++) {
        clockid_t clock;
        CHECK(clock_getcpuclockid(nodes[i], &clock) == 0);
        sum += microseconds(clock);
    }
    return sum;
}

// Performs one operation, and returns its latency.
static double operate(int leader) {
    static uint64_t index;
    double began = microseconds(CLOCK_MONOTONIC);
    send_index(leader, ++index);
    CHECK(receive_index(leader) == index);
    return microseconds(CLOCK_MONOTONIC) - began;
}

static int ascending(const void *left, const void *right) {
    double difference = *(const double *)left - *(const double *)right;
    return (difference > 0) - (difference < 0);
}

static void measure(int leader, const pid_t nodes[NODES], double seconds) {
    for (int i = 0; i < WARM_UP_OPERATIONS; i++) {
        operate(leader);
    }

    static double latencies[OPERATIONS_MAX];
    size_t count = 0;
    double elapsed = 0;
    double used_before = processor_time(nodes);
    while (elapsed < seconds * 1e6 && count < OPERATIONS_MAX) {
        latencies[count] = operate(leader);
        elapsed += latencies[count++];
    }
    double used = processor_time(nodes) - used_before;

    qsort(latencies, count, sizeof *latencies, ascending);
    printf("{\"ops_per_second\": %.1f, \"p50_us\": %.1f, \"p99_us\": %.1f, "
           "\"server_cpu_us_per_op\": %.1f}\n",
           count / elapsed * 1e6, latencies[count / 2], latencies[count * 99 / 100], used / count);
}

int main(int argc, char **argv) {
    bool has_operation = argc == 4 && (!strcmp(argv[1], "read") || !strcmp(argv[1], "write"));
    if (!has_operation || !(atof(argv[3]) > 0)) {
        fputs("usage: floor read|write DIR SECONDS\n", stderr);
        return 2;
    }
    is_write = !strcmp(argv[1], "write");
    dir = argv[2];

    pid_t nodes[NODES];
    int followers[FOLLOWERS];
    for (int i = 0; i < FOLLOWERS; i++) {
        followers[i] = start_node(&nodes[i], NULL, 0);
    }
    int leader = start_node(&nodes[FOLLOWERS], followers, FOLLOWERS);

    measure(leader, nodes, atof(argv[3]));
    return 0;
}
