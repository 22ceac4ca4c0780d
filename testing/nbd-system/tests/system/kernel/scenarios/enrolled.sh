# shellcheck shell=bash
unset NBDCTL_NBD
# The machines advertise 127.0.0.1, and their certificates name that address.
PORTS=("$PORT0" "$PORT1" "$PORT2" "$API_PORT0" "$API_PORT1" "$API_PORT2")
python3 /run/job/files/forward.py "$NBD_HOST" "${PORTS[@]}" > /tmp/forward.log 2>&1 &
wait_for grep -qs listening /tmp/forward.log

knows() { grep -qwF "127.0.0.1:$1" /tmp/client/tls/addresses.toml; }

step "join a cluster of one machine"
nbdctl join "$TOKEN" --dir /tmp/client
start_manager
nbdctl --config /tmp/client/nbdctl.toml attach vol1
has_state "yes *connected *127.0.0.1:$PORT0"
mount_ext4
sync

# nbdctl must not run until the checks have passed, because it also refreshes the addresses.
step "the device manager learns two more machines"
mark join-machines
for port in "${PORTS[@]}"; do wait_for knows "$port"; done

step "kill the first machine"
start_fio
mark kill-first
stop_fio "first machine killed"
check_ext4
has_state "yes *connected *127.0.0.1:\($PORT1\|$PORT2\)"
nbdctl detach "$DEV"
wait_for is_free

step "mount with only a certificate"
refuses 2 volume nbdctl --config /tmp/client/nbdctl.toml mount typo /mnt
nbdctl --config /tmp/client/nbdctl.toml mount vol1 /mnt --retry-for 60s
cmp /tmp/data /mnt/data
nbdctl umount vol1
