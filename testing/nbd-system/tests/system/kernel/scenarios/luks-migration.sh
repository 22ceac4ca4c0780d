# shellcheck shell=bash
# Follows csi-migration.sh.
step "E6: the target of a move changes no key, so the source keeps the volume"
create vm 16
arrive a1
write a1 one
remember kubernetes/vm
keys "$(random_text)" "$KEY"
arrive b1
is_unchanged kubernetes/vm
write a1 two
holds b1 two
write b1 three
has_ended a1
for pod in a1 b1; do leave $pod; unstage vm; done
delete vm

step "E6: the target of a move formats nothing"
create vm 16
on a
plain arrive a1
on b
failed_precondition "no complete LUKS2 header" stage vm
[ "$(allocated vm)" = 0 ]
write a1 one
plain leave a1
plain unstage vm
delete vm
check_nothing_remains
