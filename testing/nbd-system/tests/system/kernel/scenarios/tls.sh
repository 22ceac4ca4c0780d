# shellcheck shell=bash
export NBDCTL_TLS=/run/job/files/device
refuses 1 "needs the device manager" nbdctl attach "$NBD_EXPORT"
start_manager
nbdctl attach "$NBD_EXPORT"
has_state "yes *connected"
mount_ext4

step "kill the device manager"
start_fio
killed_at=$(now_ms)
kill_manager
start_manager
# The device must wait while no device manager runs, and a start in the guest can take seconds.
away=$(($(now_ms) - killed_at))
stop_fio "TLS: device manager killed, and away for $away ms" $((away + 3000))

step "kill the load balancer"
used=$(balancer)
start_fio
mark "kill-$used"
stop_fio "TLS: load balancer killed" 3000
mark "start-$used"
check_ext4
check_idle_reads
nbdctl detach "$DEV"
wait_for is_free

step "the volume is free, and nbd-client accepts the printed command"
eval "$(nbdctl attach "$NBD_EXPORT" --device "$DEV" --connections 1 --print)"
e2fsck -fn "$DEV" > /tmp/e2fsck.log 2>&1
nbdctl detach "$DEV"
