#!/bin/bash
# Runs in its own network and mount namespaces, in an empty directory. $1 has the programs.
set -euxo pipefail
PATH=$1:$PATH:/usr/sbin:/sbin
trap 'kill -9 $(jobs -p) || true' EXIT
shows() {
    for _ in $(seq 300); do
        if grep -E "$1" <<<"$("${@:2}" 2>&1)"; then return; fi
        sleep 0.2
    done
    return 1
}
node() {
    exec nbd-replica --node "$1" --data-dir "$1" --log-segment-bytes 4MiB "${@:2}"
}
join() {
    node "$1" --join "$2" --nbd-port "${3}1" --grpc-port "${3}2" --http-port "${3}3" "${@:4}"
}

ip link set lo up
ip link add near type veth peer name far
echo 0 >/proc/sys/net/ipv6/conf/near/accept_dad
echo 2 >/proc/sys/net/ipv6/conf/near/use_tempaddr
ip link set near up
ip link set far up
ip address add 192.0.2.1/32 dev near
ip address add 192.0.2.2/32 dev near
ip address add fd00:9::5/64 dev near mngtmpaddr
echo '192.0.2.1 store1' >hosts
mount --bind hosts /etc/hosts
cat >cluster.toml <<END
name = "test"
[[nodes]]
name = "a"
nbd = "store1:11001"
grpc = "store1:11002"
http = "store1:11003"
[[shards]]
replicas = ["a"]
END
node a --cluster cluster.toml &
nbd-control --cluster cluster.toml --http 127.0.0.1:8090 &
export NBDCTL_SERVER=http://127.0.0.1:8090
shows Placement nbdctl cluster plan

# A second node of the machine has another address, but gets the same zone.
join b 192.0.2.2:11002 1200 &
second=$!
shows '"zone": ?"store1"' nbdctl node show b --output json
nbdctl node set b --zone rack
shows 'run on one machine' nbdctl health
shows 'a has no chosen zone' nbdctl health
nbdctl node set a --zone Rack
shows 'Rack and rack are two zones' nbdctl health

# A connection to a temporary address also comes from there.
shows temporary ip -6 address show temporary -tentative
temporary=$(ip -6 -o address show temporary | grep -o 'fd00:9:[0-9a-f:]*')
join c "[$temporary]:11002" 1300 &
shows 'fd00:9::5' nbdctl node show c --output json

ip address del 192.0.2.2/32 dev near
if wait $second; then exit 1; fi
# No node answers at this port.
join b 192.0.2.1:1 1200 &
shows '192.0.2.1:12002' nbdctl node show b --output json
