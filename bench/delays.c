/* Preloaded into servers and clients: delays TCP writes and syncs, without blocking a sender.
 *
 * BENCH_DELAYS_FILE holds two ints, which may grow at any time: the microseconds for one way over the network, and
 * for a sync. With zeros, every call passes through. A delayed write costs its process one more wake-up of a thread. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

/* The function of the C library that one of ours replaces. */
#define REAL(name) ({ static __typeof__(name) *found; found ? found : (found = dlsym(RTLD_NEXT, #name)); })

enum kind { NETWORK, DISK, KINDS };

/* A postponed call. */
struct item {
    struct item *next;
    struct itimerspec due;
    long arguments[3]; /* of io_submit */
    int socket;        /* a duplicate, because the sender may close its own meanwhile */
    size_t size;
    char data[];
};

/* Each queue has a thread, whose timer is set for the first item. */
static struct queue {
    pthread_mutex_t lock;
    struct item *first, *last;
    int timer;
} queues[KINDS];

static int zeros[KINDS];
static volatile int *microseconds = zeros;

static void forget_queues(void) { memset(queues, 0, sizeof queues); }

__attribute__((constructor)) static void map_delays(void) {
    int file = open(getenv("BENCH_DELAYS_FILE") ?: "", O_RDONLY);
    microseconds = mmap(NULL, sizeof zeros, PROT_READ, MAP_SHARED, file, 0);
    if (microseconds == MAP_FAILED) abort();
    close(file);
    pthread_atfork(NULL, NULL, forget_queues); /* a child has none of the threads */
}

static void send_all(struct item *item) {
    for (size_t at = 0; at < item->size;) {
        ssize_t sent = REAL(send)(item->socket, item->data + at, item->size - at, MSG_NOSIGNAL);
        if (sent > 0) at += sent;
        else if (errno == EAGAIN) poll(&(struct pollfd){.fd = item->socket, .events = POLLOUT}, 1, 100);
        else break;
    }
    close(item->socket);
}

static void *deliver(void *given) {
    for (struct queue *queue = given;;) {
        uint64_t expirations;
        if (read(queue->timer, &expirations, sizeof expirations) < 0) continue;
        struct item *item = queue->first;
        if (queue == &queues[NETWORK]) send_all(item);
        else if (REAL(syscall)(SYS_io_submit, item->arguments[0], item->arguments[1], item->arguments[2]) != 1) abort();

        pthread_mutex_lock(&queue->lock);
        queue->first = item->next;
        if (queue->first) timerfd_settime(queue->timer, TFD_TIMER_ABSTIME, &queue->first->due, NULL);
        pthread_mutex_unlock(&queue->lock);
        free(item);
    }
    return NULL;
}

/* The thread blocks all signals, because PostgreSQL expects them on its only thread. */
static void start_thread(struct queue *queue) {
    sigset_t all, before;
    pthread_t thread;
    queue->timer = timerfd_create(CLOCK_MONOTONIC, TFD_CLOEXEC);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    if (queue->timer < 0 || pthread_create(&thread, NULL, deliver, queue)) abort();
    pthread_sigmask(SIG_SETMASK, &before, NULL);
}

static void postpone(enum kind kind, struct item *item) {
    struct queue *queue = &queues[kind];
    struct timespec *due = &item->due.it_value;
    clock_gettime(CLOCK_MONOTONIC, due);
    due->tv_nsec += microseconds[kind] * 1000L;
    due->tv_sec += due->tv_nsec / 1000000000;
    due->tv_nsec %= 1000000000;

    pthread_mutex_lock(&queue->lock);
    if (!queue->timer) start_thread(queue);
    if (queue->first) {
        queue->last->next = item;
    } else {
        queue->first = item;
        timerfd_settime(queue->timer, TFD_TIMER_ABSTIME, &item->due, NULL);
    }
    queue->last = item;
    pthread_mutex_unlock(&queue->lock);
}

static int is_tcp(int fd) {
    int protocol = 0, saved = errno;
    getsockopt(fd, SOL_SOCKET, SO_PROTOCOL, &protocol, &(socklen_t){sizeof protocol});
    errno = saved;
    return protocol == IPPROTO_TCP;
}

/* Returns the number of bytes that will be sent later, or 0 if the caller has to write them itself. */
static ssize_t send_later(int fd, const struct iovec *parts, int count) {
    if (!microseconds[NETWORK] || !is_tcp(fd)) return 0;
    size_t size = 0;
    for (int i = 0; i < count; i++) size += parts[i].iov_len;
    if (!size) return 0;

    struct item *item = calloc(1, sizeof *item + size);
    for (int i = 0; i < count; i++) {
        memcpy(item->data + item->size, parts[i].iov_base, parts[i].iov_len);
        item->size += parts[i].iov_len;
    }
    item->socket = dup(fd);
    if (item->socket < 0) abort();
    postpone(NETWORK, item);
    return size;
}

ssize_t send(int fd, const void *data, size_t size, int flags) {
    return send_later(fd, &(struct iovec){(void *)data, size}, 1) ?: REAL(send)(fd, data, size, flags);
}

ssize_t write(int fd, const void *data, size_t size) {
    return send_later(fd, &(struct iovec){(void *)data, size}, 1) ?: REAL(write)(fd, data, size);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    return send_later(fd, parts, count) ?: REAL(writev)(fd, parts, count);
}

ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
    return send_later(fd, message->msg_iov, message->msg_iovlen) ?: REAL(sendmsg)(fd, message, flags);
}

static void wait_for_disk(void) {
    struct timespec left = {0, microseconds[DISK] * 1000L};
    while (left.tv_nsec && nanosleep(&left, &left) && errno == EINTR) {}
}

int fdatasync(int fd) {
    wait_for_disk();
    return REAL(fdatasync)(fd);
}

int fsync(int fd) {
    wait_for_disk();
    return REAL(fsync)(fd);
}

/* Octopii syncs with io_submit, one request at a time, and keeps the request's memory until it has completed. */
long syscall(long number, ...) {
    long given[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) given[i] = va_arg(list, long);
    va_end(list);
    if (number != SYS_io_submit || !microseconds[DISK])
        return REAL(syscall)(number, given[0], given[1], given[2], given[3], given[4], given[5]);

    struct item *item = calloc(1, sizeof *item);
    memcpy(item->arguments, given, sizeof item->arguments);
    postpone(DISK, item);
    return 1;
}
