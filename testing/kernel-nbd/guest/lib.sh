# shellcheck shell=bash
# Helpers for scenarios: start one with ". /run/job/lib.sh".
set -Eeuo pipefail
DEV=${NBD_DEV:-/dev/nbd0}
NAME=${DEV##*/}
trap 'echo "FAILED at line $LINENO: $BASH_COMMAND"' ERR

step() { printf '== %s (%s s)\n' "$*" "$SECONDS"; }
result() { printf '@@RESULT %s\n' "$*"; }
die() { echo "FAILED: $*"; exit 1; }

# quietly COMMAND...: shows the output only if the command fails.
quietly() { "$@" >/tmp/quiet.log 2>&1 || { cat /tmp/quiet.log; die "$*"; }; }

# mark NAME: tell the host, and wait for its hook; fails if the hook did.
mark() {
    local line
    printf '\n@@MARK %s\n' "$1"
    while read -r -t "${MARK_TIMEOUT:-600}" -u 9 line; do
        case $line in "@@ACK $1 "*) return "${line##* }";; esac
    done
    die "the host did not answer mark $1"
}

# Container runtimes need control groups, overlays, shared mounts, and a writable /etc and /var.
allow_containers() {
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    modprobe overlay
    cp -a /etc /run/etc
    mount --bind /run/etc /etc
    mount -t tmpfs -o mode=755 tmpfs /var
    mkdir /var/{lib,log,tmp}
    ln -s /run /var/run
    mount --make-rshared /
}

size_of() { blockdev --getsize64 "$DEV"; }
connected() { [ -e "/sys/block/$NAME/pid" ]; }

# attach [nbd-client options]
# shellcheck disable=SC2120 # Most callers pass no options.
attach() {
    # shellcheck disable=SC2086 # NBD_ARGS holds several words.
    nbd-client -N "$NBD_EXPORT" "$NBD_HOST" "$NBD_PORT" "$DEV" ${NBD_ARGS:-} "$@" \
        >/tmp/nbd-client.log 2>&1 || { cat /tmp/nbd-client.log; die "nbd-client cannot attach"; }
    for _ in $(seq 100); do
        connected && [ "$(size_of)" -gt 0 ] && return 0
        sleep 0.1
    done
    cat /tmp/nbd-client.log
    die "the device has no size after attaching"
}

detach() {
    nbd-client -d "$DEV" >/dev/null 2>&1 || die "nbd-client -d failed"
    for _ in $(seq 100); do
        connected || return 0
        sleep 0.1
    done
    die "the device is still connected after nbd-client -d"
}

drop_caches() {
    sync
    blockdev --flushbufs "$DEV" 2>/dev/null || true
    echo 3 >/proc/sys/vm/drop_caches
}

describe() {
    local q=/sys/block/$NAME/queue f
    result size "$(size_of)"
    for f in logical_block_size physical_block_size minimum_io_size max_sectors_kb \
        discard_max_bytes discard_granularity write_cache fua; do
        [ -e "$q/$f" ] && printf '   %s=%s' $f "$(tr '\n' ' ' <"$q/$f")"
    done
    echo " ro=$(cat "/sys/block/$NAME/ro")"
}

# nbd_can FLAG: whether the server offers it (nbdinfo --can)
nbd_can() { nbdinfo --can "$1" "nbd://$NBD_HOST:$NBD_PORT/$NBD_EXPORT" 2>/dev/null; }

# make_tree DIR: small and large files, a hole, links; check_tree DIR: all as made
make_tree() {
    python3 /run/job/tree.py make "$1" /tmp/tree.json "${TREE_FILES:-120}" "${TREE_MB:-24}"
}
check_tree() { python3 /run/job/tree.py check "$1" /tmp/tree.json || die "the tree changed"; }
