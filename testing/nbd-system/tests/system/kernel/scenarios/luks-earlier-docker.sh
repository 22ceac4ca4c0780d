# shellcheck shell=bash
# Follows luks-earlier-csi.sh.
step "E2: an earlier Docker plugin refuses a new encrypted volume"
mount -t tmpfs state /var/lib
start_plugin
call Create db '' '"size": "16MiB", "key": "shop"'
kill_plugin
remember docker/db
PATH=/tmp/earlier:$PATH start_plugin
refuses 1 "has data" call Mount db a
wait_for has_no_device
is_unchanged docker/db
