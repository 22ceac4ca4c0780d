# shellcheck shell=bash
# The program `earlier` is the nbdctl of a release without encryption.
mkdir /tmp/earlier
for name in nbdctl nbd-docker; do ln -s /run/job/files/earlier /tmp/earlier/$name; done

step "E2: an earlier CSI driver refuses a new encrypted claim"
start_driver --nbd "$SERVER0"
use ext4
create db 16
plain create plain 16
kill_driver
PATH=/tmp/earlier:$PATH start_driver --nbd "$SERVER0"
plain stage plain
plain unstage plain
for kind in ext4 block; do
    use $kind
    failed_precondition "must not contain @" stage db
    failed_precondition "must not contain @" publish db /run/pods/db
done
wait_for has_no_device
[ "$(allocated db)" = 0 ]
kill_driver
