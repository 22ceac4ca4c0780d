# shellcheck shell=bash
# The samples of `cargo xtask bench encryption`. Only the used space is measured once.
start_driver --nbd "$SERVER0"
ms_of() { local start; start=$(now_ms); "$@"; MS=$(($(now_ms) - start)); }
# order ROUND FIRST SECOND: the subject and its reference take turns in being first.
order() { if (($1 % 2)); then echo "$2 $3"; else echo "$3 $2"; fi; }

step "stage of a used claim"
use ext4
for claim in own manual; do create $claim 128; stage $claim; unstage $claim; done
plain create plain 128
plain stage plain
plain unstage plain
nbdctl attach kubernetes/manual --device "$DEV" --block-size 4096 --retry-for 60s
open_by_hand() { with_key "$KEY" open --disable-keyring --allow-discards "$DEV" manual; }
for _ in $(seq "${ROUNDS:?}"); do
    ms_of stage own
    result stage "$MS"
    unstage own
    ms_of plain stage plain
    plain_ms=$MS
    plain unstage plain
    ms_of open_by_hand
    result stage-reference $((plain_ms + MS))
    crypt close manual
done

step "I/O"
stage own
plain stage plain
open_by_hand
mkdir -p /run/a/reference/globalmount
mount /dev/mapper/manual /run/a/reference/globalmount
for side in own reference plain; do
    dd if=/dev/urandom of=/run/a/$side/globalmount/fio bs=1M count=32 conv=fsync status=none
done
for round in $(seq "$ROUNDS"); do
    for workload in randwrite:4k randread:4k write:1M read:1M; do
        for side in plain $(order "$round" own reference); do
            name=${workload%:*}-$side
            # These fields are the KiB/s of reads and of writes.
            rate=$(fio --name=bench --filename="/run/a/$side/globalmount/fio" --size=32M --thread \
                --ioengine=libaio --direct=1 --iodepth=8 --rw="${workload%:*}" --minimal \
                --bs="${workload#*:}" --time_based --runtime="${FIO_S:?}" |
                awk -F';' 'NF > 48 { print $7 + $48 }')
            result "${name%-own}" "$rate"
        done
    done
done
umount /run/a/reference/globalmount
crypt close manual
nbdctl detach "$DEV"
unstage own
plain unstage plain

step "used space"
create large 10240
stage large
unstage large
result space "$(allocated large | awk '{ print 100 * $1 / 10 / 2 ^ 30 }')"
delete large

step "memory of the driver and its programs"
mount -t cgroup2 cgroup2 /sys/fs/cgroup
echo +memory > /sys/fs/cgroup/cgroup.subtree_control
cat > /tmp/in-group << 'END'
#!/bin/sh
echo $$ > "$GROUP/cgroup.procs" && exec "$@"
END
chmod +x /tmp/in-group
together 20 create unstage
for round in $(seq "$ROUNDS"); do
    for side in $(order "$round" memory:20 memory-reference:2); do
        export GROUP=/sys/fs/cgroup/$round-${side#*:}
        mkdir "$GROUP"
        kill_driver
        WRAPPER=/tmp/in-group start_driver --nbd "$SERVER0"
        together "${side#*:}" stage unstage
        result "${side%:*}" $(($(< "$GROUP/memory.peak") >> 10))
    done
done
