# shellcheck shell=bash
# The start of every scenario of devices.rs. It runs as root in the guest.
# shellcheck source=testing/kernel-nbd/guest/lib.sh
. /run/job/lib.sh
PATH=/run/job/files:$PATH
ln -s nbdctl /run/job/files/nbd-attach
# The guest's /etc/hosts gives the host this name.
SERVER0=host:$PORT0 SERVER1=host:$PORT1
export NBDCTL_NBD=$SERVER0,$SERVER1
trap '[ $? = 0 ] || { nbdctl devices; tail -n 40 /tmp/*.log; }' EXIT

# wait_for COMMAND...: fails after 120 s.
wait_for() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || die "timed out: $*"
        sleep 0.1
    done
}

# refuses CODE TEXT COMMAND...: the command exits with CODE and prints TEXT.
refuses() {
    local code=0
    "${@:3}" > /tmp/refusal.log 2>&1 || code=$?
    { [ $code = "$1" ] && grep -q "$2" /tmp/refusal.log; } || die "exit code $code: ${*:3}"
}

now_ms() { echo $((${EPOCHREALTIME/[.,]/} / 1000)); }

start_manager() {
    local directory=${NBD_ATTACH_STATE_DIR:-/run/cinderblock/devices}
    rm -f "$directory/manager.sock"
    nbd-attach "$@" >> /tmp/manager.log 2>&1 &
    MANAGER=$!
    wait_for test -S "$directory/manager.sock"
}
kill_manager() { kill -9 "$MANAGER"; wait "$MANAGER" 2> /dev/null || true; }

has_state() { nbdctl devices --no-headers 2> /dev/null | grep "^$DEV .* $1" > /dev/null; }
# The number of the load balancer that the device uses.
balancer() { if has_state "connected *$SERVER0"; then echo 0; else echo 1; fi; }
reconnects() { grep -c ' connected ' /tmp/manager.log || true; }
has_no_device() { ! compgen -G '/sys/block/nbd*/pid' > /dev/null; }
has_no_mapping() { ! compgen -G '/sys/block/dm-*' > /dev/null; }
# device_of PATH: the NBD device of a mounted file system. An encrypted one must have a mapping.
device_of() {
    local device
    device=$(realpath -e "/sys/dev/block/$(mountpoint -d "$1")") || return
    if [ -n "${ENCRYPTED:-}" ]; then device=$(realpath -e "$device"/slaves/*) || return; fi
    echo "/dev/${device##*/}"
}
is_free() { ! connected; }

completed() { local stat; read -ra stat < "/sys/block/$NAME/stat"; echo $((stat[0] + stat[4])); }
has_completed() { [ "$(completed)" -ge "$1" ] || ! kill -0 "$FIO"; }
# Waits until fio has completed more requests than it keeps in flight.
wait_for_io() { wait_for has_completed $(($(completed) + 100)); }

mount_ext4() {
    mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,nodiscard "$DEV"
    mount -o errors=remount-ro "$DEV" /mnt
    head -c 2M /dev/urandom > /tmp/data
    cp /tmp/data /mnt/data
    dd if=/dev/zero of=/mnt/fio bs=1M count=4 conv=fsync status=none
}

check_ext4() {
    drop_caches
    cmp /tmp/data /mnt/data
    umount /mnt
    e2fsck -fn "$DEV" > /tmp/e2fsck.log 2>&1 || die "e2fsck found damage"
    # The detach of another device can fail a read of the device manager.
    local errors="I/O error.*$NAME|$NAME.*I/O error|EXT4-fs error"
    if dmesg | grep -E "$errors"; then die "the kernel logged errors"; fi
}

check_idle_reads() {
    if grep 'cannot read the idle device' /tmp/manager.log; then die "an idle read failed"; fi
}

# Keeps 8 requests in flight, and reads back what it has written.
start_fio() {
    fio --name=verify --filename=/mnt/fio --size=4M --ioengine=libaio --direct=1 --rw=randwrite \
        --bs=4k --iodepth=8 --verify=crc32c --verify_backlog=32 --verify_fatal=1 \
        --verify_state_save=0 --time_based --runtime=600 --randrepeat=0 --thread \
        --output-format=json > /tmp/fio.json 2> /tmp/fio.log &
    FIO=$!
    wait_for_io
}

# stop_fio NAME [LIMIT_MS]: reports the longest request as the pause.
stop_fio() {
    wait_for_io
    # fio waits for its in-flight requests before it ends.
    kill -INT "$FIO" || die "fio has ended"
    wait "$FIO" || true
    { grep -q '"error" : 0,' /tmp/fio.json && ! grep -q verify: /tmp/fio.log; } || die "fio failed"
    local pause
    pause=$(awk '/"lat_ns"/ { inside = 1 }
        inside && /"max"/ { if ($3 + 0 > max) max = $3 + 0; inside = 0 }
        END { printf "%d", max / 1e6 }' /tmp/fio.json)
    result "$1: paused for $pause ms"
    [ "$pause" -lt "${2:-600000}" ] || die "the pause is too long"
}
