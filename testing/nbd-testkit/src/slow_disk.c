// A preloaded library that delays the disk calls of a process. See slow_disk.rs.
//
// The product makes some system calls without the C library, so a seccomp filter catches them. A
// thread that started before the filter decides when each call goes on.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// Older headers lack this call. It has the same number on all architectures.
#define CACHESTAT 451
#define CACHESTAT_BYTES 40
#define FOREVER UINT64_MAX

// The test changes these delays while the process runs.
static const volatile struct { uint64_t sync_ms, read_ms; } *delays;
static const char *directory;
static int listener;
static sem_t has_listener;
// Kernels without cachestat start no I/O for RWF_NOWAIT.
static int nowait_starts_io;

struct held_call {
    uint64_t id;
    const volatile uint64_t *delay_ms;
};

static void check(int is_ok, const char *what) {
    if (!is_ok) {
        fprintf(stderr, "slow disk: %s: %s\n", what, strerror(errno));
        _exit(1);
    }
}

static uint64_t now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
}

static void answer(uint64_t id, int error, uint32_t flags) {
    struct seccomp_notif_resp response = {.id = id, .error = -error, .flags = flags};
    // This fails if a signal has interrupted the call, which then arrives again.
    ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
}

static void *release_later(void *argument) {
    struct held_call *call = argument;
    for (uint64_t began = now_ms(); now_ms() - began < *call->delay_ms;) {
        usleep(*call->delay_ms == FOREVER ? 50000 : 2000);
    }
    answer(call->id, 0, SECCOMP_USER_NOTIF_FLAG_CONTINUE);
    free(call);
    return NULL;
}

static void hold(uint64_t id, const volatile uint64_t *delay_ms) {
    struct held_call *call = malloc(sizeof *call);
    check(call != NULL, "allocate memory");
    *call = (struct held_call){id, delay_ms};
    pthread_t thread;
    errno = pthread_create(&thread, NULL, release_later, call);
    check(errno == 0, "start a thread");
    pthread_detach(thread);
}

static int is_on_disk(int descriptor) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    return readlink(link, path, sizeof path - 1) > 0 &&
           strncmp(path, directory, strlen(directory)) == 0;
}

static void decide(const struct seccomp_notif *call) {
    int number = call->data.nr;
    uint64_t flags = call->data.args[5];
    int reads = number == SYS_pread64 || number == SYS_preadv2 || number == CACHESTAT;
    const volatile uint64_t *delay_ms = reads ? &delays->read_ms : &delays->sync_ms;
    int is_plain_write = number == SYS_pwritev2 && !(flags & RWF_DSYNC);
    int is_nowait = number == SYS_preadv2 && (flags & RWF_NOWAIT);
    int is_missing = number == CACHESTAT && !nowait_starts_io;
    if (*delay_ms == 0 || is_plain_write || is_missing || !is_on_disk((int)call->data.args[0])) {
        answer(call->id, 0, SECCOMP_USER_NOTIF_FLAG_CONTINUE);
    } else if (number == CACHESTAT) {
        memset((void *)call->data.args[2], 0, CACHESTAT_BYTES);
        answer(call->id, 0, 0);
    } else if (is_nowait && !(nowait_starts_io && *delay_ms == FOREVER)) {
        answer(call->id, EAGAIN, 0);
    } else {
        hold(call->id, delay_ms);
    }
}

static void *supervise(void *unused) {
    while (sem_wait(&has_listener) != 0) {
    }
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) == 0) {
            decide(&call);
        }
    }
    return unused;
}

#define CATCH(number)                                  \
    BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, number, 0, 1), \
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF)

__attribute__((constructor)) static void install(void) {
    directory = getenv("SLOW_DISK_DIRECTORY");
    const char *path = getenv("SLOW_DISK_DELAYS");
    check(directory != NULL && path != NULL, "read the environment");
    int file = open(path, O_RDONLY | O_CLOEXEC);
    delays = mmap(NULL, sizeof *delays, PROT_READ, MAP_SHARED, file, 0);
    check(delays != MAP_FAILED, "map the delays");
    close(file);
    nowait_starts_io = syscall(CACHESTAT, -1, NULL, NULL, 0) != 0 && errno == EBADF;

    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    sem_init(&has_listener, 0, 0);
    pthread_t thread;
    errno = pthread_create(&thread, NULL, supervise, NULL);
    check(errno == 0, "start a thread");
    pthread_sigmask(SIG_SETMASK, &before, NULL);

    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        CATCH(SYS_fsync),
        CATCH(SYS_fdatasync),
        CATCH(SYS_pwritev2),
        CATCH(SYS_pread64),
        CATCH(SYS_preadv2),
        CATCH(CACHESTAT),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    check(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0, "give up new privileges");
    listener = (int)syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER,
                            SECCOMP_FILTER_FLAG_NEW_LISTENER, &program);
    check(listener >= 0, "install the seccomp filter");
    sem_post(&has_listener);
}
