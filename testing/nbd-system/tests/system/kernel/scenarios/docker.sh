# shellcheck shell=bash
start_docker() {
    : > /tmp/dockerd.log
    dockerd --containerd=/run/containerd.sock --iptables=false --bridge=none &>> /tmp/dockerd.log &
    DOCKER=$!
    wait_for grep -q 'API listen' /tmp/dockerd.log
}
state() { docker inspect -f '{{.State.Status}}' "$@" | xargs; }

allow_containers
start_manager
start_plugin
# dockerd would give its own containerd only 15 s to start.
echo 'disabled_plugins = ["cri"]' > /tmp/containerd.toml
containerd --config /tmp/containerd.toml --address /run/containerd.sock &> /tmp/containerd.log &
wait_for grep -qs 'successfully booted' /tmp/containerd.log
start_docker
tar -C /usr -c bin/busybox | docker import - busybox

step "a container writes to a new volume"
refuses 1 "ext4 needs 16MiB" docker volume create -d cinderblock -o size=1MiB db
docker volume create -d cinderblock -o size=32MiB ${ENCRYPTED:+--opt=key=shop} db
# shellcheck disable=SC2016 # The container's shell expands these.
docker run -d --name writer --network none --mount src=db,dst=/db,volume-driver=cinderblock \
    busybox busybox sh -ec 'until [ -e /db/stop ]; do
        echo $((n += 1)) >> /db/log; sync /db/log; sleep 0.5
    done; echo $n > /db/count'
wait_for test -s "$POINTS/db/data/log"
[ "$(ls "$POINTS/db/data")" = log ]
device_of "$POINTS/db"

step "it outlasts the plugin and the leader"
kill_plugin
mark kill-leader
wait_for_writes
start_plugin
head -c 1M /dev/urandom > /tmp/data
docker cp /tmp/data writer:/db/copy
refuses 1 "a container still uses" call Remove db

step "a failed mount leaves nothing behind"
nbdctl volume create docker/small 32MiB --label docker/fs=xfs
refuses 1 "xfs needs" call Mount small a
wait_for has_devices 1
nbdctl attach docker/small --device "$DEV" --retry-for 1m
refuses 1 "attached by hand" call Mount small a
nbdctl detach "$DEV"

step "a volume with data keeps its file system, and each mount counts"
sync "$POINTS/db/data/copy"
nbdctl volume clone docker/db docker/clone --label docker/fs=xfs \
    ${ENCRYPTED:+--label=cinderblock/encryption=shop}
call Mount clone a
call Mount clone a
call Unmount clone a
call Unmount clone unknown
cmp /tmp/data "$POINTS/clone/data/copy"
mv "$POINTS/clone/data" "$POINTS/clone/moved"
ln -s moved "$POINTS/clone/data"
refuses 1 "not a directory" call Mount clone b

step "only a volume without a container is released"
kill_plugin
start_plugin 2s
wait_for is_released clone
wait_for_writes
if grep 'releasing.*docker/db' /tmp/plugin.log; then die "the container went unnoticed"; fi
kill_plugin

step "the next container finds the data, even without the control API"
mark kill-api
start_plugin
touch "$POINTS/db/data/stop"
[ "$(docker wait writer)" = 0 ]
docker rm writer
wait_for is_released db
wait_for has_devices 0
# shellcheck disable=SC2016 # The container's shell expands this.
docker run --rm --network none -v db:/db busybox \
    busybox sh -ec 'seq "$(cat /db/count)" | cmp - /db/log; md5sum < /db/copy' > /tmp/sum
md5sum < /tmp/data | cmp - /tmp/sum
mark start-api

step "a container returns if Docker starts before the cluster"
SLEEPER=(--network none --stop-signal KILL -v db:/db busybox busybox sleep 1d)
docker run -d --name always --restart always "${SLEEPER[@]}"
docker create --name never-started --restart unless-stopped "${SLEEPER[@]}"
kill "$DOCKER"
wait "$DOCKER"
wait_for is_released db
kill_plugin
mark kill-balancers
NBD_DOCKER_RETRY_FOR=1s start_plugin
start_docker
refuses 125 "will start when db" docker run -d --name no-policy "${SLEEPER[@]}"
[ "$(state always)" = exited ]
kill_plugin
start_plugin
mark start-balancer
wait_for grep -qx '{}' /run/cinderblock/docker/failed.json
[ "$(state always never-started no-policy)" = "running created created" ]
docker rm -f always never-started no-policy
wait_for is_released db

step "a fenced volume works again after its last user has left"
call Mount db a
mount --bind "$POINTS/db/data" /mnt
nbdctl volume fence docker/db
wait_for has_failed
refuses 1 "stop all its users" call Mount db b
umount /mnt
call Mount db b
cmp /tmp/data "$POINTS/db/data/copy"

step "leaked counts do not prevent a deletion"
docker volume rm db
[ "$(docker volume ls -q | xargs)" = "clone small" ]
wait_for has_devices 0
