# shellcheck shell=bash
# Follows csi-care.sh, which has started both drivers. Each file in $P is the disk of one pod.
write() { echo "$2" | dd of="$P/$1" bs=4k conv=sync,nocreat oflag=direct status=none; }
holds() { [ "$(dd if="$P/$1" bs=4k count=1 iflag=direct status=none | tr -d '\0')" = "$2" ]; }
has_ended() { if write "$1" stale 2> /tmp/late.log; then die "$1 has written"; fi; }
has_devices() { [ "$(find "$NODE/devices" -name '*.toml' | wc -l)" = "$1" ]; }
# The machines share one kernel, so a new device can get the number of the other's failed one.
# The other driver then no longer sees that record, and cannot remove it.
publish_to() {
    publish vm "$P/$1"
    for record in /run/[ab]/devices/nbd*.toml; do
        if [[ $record != "$NODE"/* && -e $NODE/devices/${record##*/} ]]; then rm "$record"; fi
    done
}
# The name of a pod begins with that of its machine.
arrive() { on "${1:0:1}"; stage vm; publish_to "$1"; }
leave() { on "${1:0:1}"; unpublish vm "$P/$1"; }

step "a cancelled move leaves the source alone, and no driver writes to a waiting device"
use block MULTI_NODE_MULTI_WRITER
refuses 5 "does not exist" stage vm
create vm 16
CONTEXT='' failed_precondition migratable stage vm
arrive a1
arrive b1
use ext4
failed_precondition migrates stage vm
use block MULTI_NODE_MULTI_WRITER
write a1 one
holds b1 one
leave b1
unstage vm
write a1 two

step "a waiting device outlasts its driver and its connection"
arrive b2
kill_driver
start_driver --nbd "$SERVER1"
arrive b2
has_devices 1
mark kill-1
mark start-1
holds b2 two
on a
arrive a1
has_devices 1
write a1 three

step "there and back with a write, while the first pod still exists"
write b2 four
has_ended a1
wait_for reports /devices '"taken_over"'
publish_to a2
has_devices 2
holds a2 four
grow vm 32 "$P/a2"
[ "$(blockdev --getsize64 "$P/a2")" = $((32 * MIB)) ]
write b2 five
write a2 six
has_ended b2
leave a1
leave b2

step "there and back without a write"
arrive b3
has_devices 1
leave a2
publish_to a3
has_devices 1
holds a3 six
write a3 seven
has_ended b3
leave b3

step "the first write on the second machine comes during the move back"
arrive b4
arrive a4
write b4 eight
has_ended a3
holds a4 eight
write a4 nine
has_ended b4
leave a3
leave b4

step "moves there and back, a third of them cancelled"
pod=a4
for move in $(seq "${MOVES:?}"); do
    if [[ $pod = a* ]]; then next=b-$move; else next=a-$move; fi
    arrive "$next"
    write "$pod" "$move"
    holds "$next" "$move"
    if ((move % 3 == 1)); then
        leave "$next"
    else
        write "$next" moved
        leave "$pod"
        pod=$next
    fi
    if ((move % 2 == 0)); then unstage vm; fi
done
leave "$pod"
for machine in a b; do on $machine; unstage vm; has_devices 0; done
delete vm
check_nothing_remains
