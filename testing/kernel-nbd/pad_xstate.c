// Lets User Mode Linux 6.1 run on a processor with AMX.
//
// It saves the first 2,696 bytes of a process's extended registers. The host refuses to restore
// less than all of them. The rest belongs to AMX, which no guest uses, so this library adds zeroes.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <linux/ptrace.h>
#include <string.h>
#include <sys/types.h>
#include <sys/uio.h>

long ptrace(int request, pid_t pid, void *address, void *data) {
    // The guest's kernel has one thread, and small stacks.
    static char padded[1 << 15];
    static size_t host_bytes;
    static long (*real)(int, pid_t, void *, void *);
    if (!real) {
        real = dlsym(RTLD_NEXT, "ptrace");
    }
    if (request != PTRACE_SETREGSET || (long)address != NT_X86_XSTATE) {
        return real(request, pid, address, data);
    }
    if (!host_bytes) {
        struct iovec probe = {padded, sizeof padded};
        if (real(PTRACE_GETREGSET, pid, address, &probe)) {
            return -1;
        }
        host_bytes = probe.iov_len;
        memset(padded, 0, sizeof padded);
    }
    const struct iovec *given = data;
    struct iovec whole = {padded, host_bytes};
    memcpy(padded, given->iov_base, given->iov_len < host_bytes ? given->iov_len : host_bytes);
    return real(request, pid, address, &whole);
}
