# shellcheck shell=bash
# The Docker plugin, and the calls that it gets.
export NBD_SERVERS=$NBDCTL_NBD NBDCTL_SERVER=$NBD_HOST:$API_PORT
POINTS=/run/cinderblock/docker/volumes
ln -s nbdctl /run/job/files/nbd-docker
if [ -n "${ENCRYPTED:-}" ]; then
    export NBD_DOCKER_KEY_DIR=/run/keys
    mkdir -p /run/keys/shop
    echo "$KEY" > /run/keys/shop/key
fi

# start_plugin [RELEASE_AFTER]: by default, only Docker's calls release a volume.
start_plugin() {
    : > /tmp/plugin.log
    nbd-docker --release-after "${1:-1h}" >> /tmp/plugin.log 2>&1 &
    PLUGIN=$!
    wait_for grep -q started /tmp/plugin.log
}
kill_plugin() { kill -9 "$PLUGIN"; wait "$PLUGIN" 2> /dev/null || true; }

# call NAME VOLUME ID [OPTIONS]: calls the plugin as Docker does. A container takes seconds to start.
call() {
    local body="{\"Name\": \"$2\", \"ID\": \"${3:-}\", \"Opts\": {${4:-}}}"
    python3 -S -c 'import socket, sys
name, body = sys.argv[1:]
plugin = socket.socket(socket.AF_UNIX)
plugin.connect("/run/docker/plugins/cinderblock.sock")
head = f"POST /VolumeDriver.{name} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n"
plugin.sendall((head + body).encode())
reply = plugin.makefile().read()
sys.exit(0 if reply.split()[1] == "200" else reply)' "$1" "$body"
}

is_released() { [ ! -e "$POINTS/$1" ]; }
has_devices() { [ "$(grep -c ' nbd[0-9]*$' /proc/partitions || true)" = "$1" ]; }
has_failed() { nbdctl devices 2> /dev/null | grep failed > /dev/null; }
lines() { wc -l < $POINTS/db/data/log; }
has_lines() { [ "$(lines)" -ge "$1" ]; }
wait_for_writes() { wait_for has_lines $(($(lines) + 2)); }
