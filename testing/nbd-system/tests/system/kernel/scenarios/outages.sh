# shellcheck shell=bash
start_manager --stall-timeout 5m
nbdctl attach "$NBD_EXPORT"
mount_ext4

step "slow requests keep their connection"
start_fio
mark restart-leader
stop_fio "leader killed"
start_fio
mark freeze-nodes
sleep 3
mark thaw-nodes
stop_fio "all replicas frozen for 3 s"
[ "$(reconnects)" = 0 ] || die "a working connection was replaced"

step "freeze the load balancer"
kill_manager
start_manager --stall-timeout 2s
used=$(balancer)
start_fio
mark "freeze-$used"
wait_for has_state "connected *host:$((used ? PORT0 : PORT1))"
wait_for_io
# Now the load balancer sends its old writes, which the log must reject.
mark "thaw-$used"
stop_fio "load balancer frozen, stall timeout 2 s"

step "kill both load balancers for a long time"
is_strict() { [ "$(cat "/sys/block/$NAME/queue/io_timeout")" = 1000 ]; }
is_patient() { [ "$(cat "/sys/block/$NAME/queue/io_timeout")" -lt 1000 ]; }
start_fio
mark kill-0
mark kill-1
wait_for is_strict
sleep 5
mark start-0
stop_fio "no load balancer for 6 s"
wait_for is_patient

step "the next reconnect is quick again"
mark start-1
start_fio
mark kill-0
stop_fio "load balancer killed after the outage" 3000
check_ext4
check_idle_reads
nbdctl detach "$DEV"
