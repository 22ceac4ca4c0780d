# shellcheck shell=bash
# Each state directory stands for one machine. Each machine knows only one load balancer.
on_a() { export NBD_ATTACH_STATE_DIR=/run/a NBDCTL_NBD=$SERVER0; DEV=/dev/nbd0 NAME=nbd0; }
on_b() { export NBD_ATTACH_STATE_DIR=/run/b NBDCTL_NBD=$SERVER1; DEV=/dev/nbd1 NAME=nbd1; }
write() { echo "$1" | dd of="$DEV" bs=4k conv=sync oflag=direct status=none; }
holds() { [ "$(dd if="$DEV" bs=4k count=1 iflag=direct status=none | tr -d '\0')" = "$1" ]; }
# Like nbd-volume@.service, but without retries: the volume must be available at once.
boot() { nbdctl attach --writer-file=/tmp/a/writer.toml --device "$DEV" -- "$NBD_EXPORT"; }

step "nbd-client makes the devices with several connections"
on_b
nbdctl attach "$NBD_EXPORT" --device "$DEV" --connections 2
has_state unmanaged
nbdctl detach "$DEV"
wait_for is_free

step "a second machine may only read"
on_a
start_manager
boot
write a1
on_b
refuses 3 writer nbdctl attach "$NBD_EXPORT" --device "$DEV"
nbdctl attach "$NBD_EXPORT" --device "$DEV" --read-only
holds a1
refuses 1 "not permitted" write b0
nbdctl detach "$DEV"

step "a crashed machine comes back at once, with a new writer ID"
on_a
id=$(cat "/sys/block/$NAME/backend")
kill_manager
# The cluster must not see the disconnect.
mark kill-0
nbdctl detach "$DEV" --force
rm -r /run/a
mark start-0
start_manager
boot
[ "$(cat "/sys/block/$NAME/backend")" != "$id" ]
holds a1

step "a machine that is cut off loses the volume"
mark freeze-0
write a2 2> /tmp/late.log &
late=$!
on_b
started=$SECONDS
nbdctl attach "$NBD_EXPORT" --device "$DEV" --retry-for 2m
result "second machine attached after $((SECONDS - started)) s, writer timeout 6 s"
write b1
mark thaw-0
if wait $late; then die "the old writer's write succeeded"; fi
holds b1
on_a
wait_for has_state failed
nbdctl devices
nbdctl detach "$DEV"

step "a detach frees the volume at once"
on_b
nbdctl detach "$DEV"
on_a
nbdctl attach "$NBD_EXPORT" --device "$DEV"
holds b1

step "an incoming device takes the volume from a migratable one with its first write"
refuses 64 snapshot nbdctl attach "$NBD_EXPORT@monday" --incoming
refuses 3 migratable nbdctl attach "$NBD_EXPORT" --incoming
nbdctl detach "$DEV"
nbdctl attach "$NBD_EXPORT" --device "$DEV" --migratable
on_b
nbdctl attach "$NBD_EXPORT" --device "$DEV" --incoming
on_a
write source
on_b
holds source
write target
on_a
if write stale 2> /tmp/late.log; then die "the source has written after the target"; fi
wait_for has_state "failed.*taken over"
nbdctl detach "$DEV"
nbdctl attach "$NBD_EXPORT" --device "$DEV" --incoming
holds target
write back

step "a forced detach ends requests that wait"
mark kill-0
wait_for has_state reconnecting
write a3 2> /tmp/late.log &
late=$!
# The device manager's read of the idle device can wait too, so the name must match.
write_waits() { grep -qs '^[0-9]* (dd) D ' /proc/[0-9]*/stat; }
wait_for write_waits
nbdctl detach "$DEV" --force
if wait $late; then die "a write without a connection succeeded"; fi
