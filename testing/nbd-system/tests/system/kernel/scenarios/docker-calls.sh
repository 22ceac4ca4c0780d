# shellcheck shell=bash
# The Docker daemon, the plugin, and the calls between them.
export NBD_SERVERS=$NBDCTL_NBD NBDCTL_SERVER=$NBD_HOST:$API_PORT
POINTS=/run/cinderblock/docker/volumes
ln -s nbdctl /run/job/files/nbd-docker

# start_plugin [RELEASE_AFTER]: by default, only Docker's calls release a volume.
start_plugin() {
    : > /tmp/plugin.log
    nbd-docker --release-after "${1:-1h}" >> /tmp/plugin.log 2>&1 &
    PLUGIN=$!
    wait_for grep -q started /tmp/plugin.log
}
kill_plugin() { kill -9 "$PLUGIN"; wait "$PLUGIN" 2> /dev/null || true; }

start_docker() {
    : > /tmp/dockerd.log
    dockerd --containerd=/run/containerd.sock --iptables=false --bridge=none &>> /tmp/dockerd.log &
    DOCKER=$!
    wait_for grep -q 'API listen' /tmp/dockerd.log
}
state() { docker inspect -f '{{.State.Status}}' "$@" | xargs; }

# call NAME VOLUME ID: calls the plugin as Docker does. A container would take seconds to start.
call() {
    python3 -S -c 'import socket, sys
name, body = sys.argv[1:]
plugin = socket.socket(socket.AF_UNIX)
plugin.connect("/run/docker/plugins/cinderblock.sock")
head = f"POST /VolumeDriver.{name} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n"
plugin.sendall((head + body).encode())
reply = plugin.makefile().read()
sys.exit(0 if reply.split()[1] == "200" else reply)' "$1" "{\"Name\": \"$2\", \"ID\": \"${3:-}\"}"
}

is_released() { [ ! -e "$POINTS/$1" ]; }
has_devices() { [ "$(grep -c ' nbd[0-9]*$' /proc/partitions || true)" = "$1" ]; }
has_failed() { nbdctl devices 2> /dev/null | grep failed > /dev/null; }
lines() { wc -l < $POINTS/db/data/log; }
has_lines() { [ "$(lines)" -ge "$1" ]; }
wait_for_writes() { wait_for has_lines $(($(lines) + 2)); }
