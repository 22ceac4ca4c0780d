# shellcheck shell=bash
# Makes the guest of testing/kernel-nbd a machine of Kubernetes.
# shellcheck source=testing/kernel-nbd/guest/lib.sh
. /run/job/lib.sh
cd /run/job/files

allow_containers
# The kubelet holds each raw device open with a loop device.
modprobe loop
ip address add "$ADDRESS" dev eth0
ip route add 10.1.0.0/16 via "$NBD_HOST" src 10.0.2.15
# Without DNS, the driver must fall back on the address of the Service.
touch /etc/resolv.conf
# All pods use the machine's network, but the kubelet is not ready without this file.
mkdir -p /etc/cni/net.d
echo '{"cniVersion": "0.3.1", "name": "none", "type": "loopback"}' > /etc/cni/net.d/none.conf

cat > containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example/pause:1"
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "$PWD/spec.json"
END
# Each container gets the guest's programs, because an emulated processor unpacks images slowly.
bind() { printf '{"source": "%s", "destination": "%s", "options": ["bind", "ro"]},' "$@"; }
# The daemon for the kubelet cannot start before spec.json exists.
containerd --config <(echo 'disabled_plugins = ["cri"]') --log-level error &
until ctr oci spec > spec.json; do sleep 1; done
sed -i "s|\"mounts\": \[|&$(bind /usr /usr "$PWD" /job)|" spec.json

# image FILE NAME COMMAND: prints its entry of the manifest. COMMAND has strings in JSON.
image() {
    cat > "$1.image" <<END
{"os": "linux", "architecture": "amd64",
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$LAYER"]},
 "config": {"Env": ["PATH=/job:/usr/sbin:/usr/bin"], "Entrypoint": [$3]}}
END
    printf '{"Config": "%s.image", "Layers": ["layer.tar"], "RepoTags": ["%s"]}' "$1" "$2"
}
tar -cf layer.tar -C / bin sbin lib lib64 usr/bin/busybox etc/mke2fs.conf
LAYER=$(sha256sum < layer.tar | cut -c-64)
cat > manifest.json <<END
[$(image pause registry.example/pause:1 '"busybox", "sleep", "1d"'),
 $(image driver "$DRIVER_IMAGE" ''),
 $(image registrar "$REGISTRAR_IMAGE" '"python3", "/job/guest/registrar.py"'),
 $(image writer writer:1 '"python3", "/job/guest/records.py"')]
END
tar -c -- manifest.json *.image layer.tar | ctr --namespace k8s.io images import -
kill $!
wait
containerd --config containerd.toml --log-level warn &

cat > kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
enableServer: false
END
until ctr version > /dev/null; do sleep 1; done
python3 guest/tunnel.py "$ADDRESS" &
./kubelet --config=kubelet.yaml --kubeconfig=kubeconfig --hostname-override=guest \
    --node-ip="$ADDRESS" &
MARK_TIMEOUT=900 mark kill-kubelet
kill -9 $!
sleep infinity
