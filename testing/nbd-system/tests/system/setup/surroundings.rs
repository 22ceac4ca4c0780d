//! `nbdctl init` and `nbdctl join` on a machine that lacks systemd, a route or an open port.

mod long {
    use std::path::Path;

    use nbd_testkit::{binary, require_tools, tools, without_settings};

    use crate::setup::support::SMALL_NODE;
    use crate::up::support::exits;

    const TWO_ADDRESSES: &str = "ip address add 10.9.0.1 dev lo; ip address add 10.9.0.2 dev lo";

    /// Closes port 12002. The rule must come before the one for local addresses.
    const FIREWALL: &str = "ip rule add pref 2 table local; ip rule del pref 0
        ip rule add pref 1 ipproto tcp dport 12002 prohibit";

    /// Machine b is at 192.168.50.2. This namespace is its router, and forwards 10.9.0.2 to it, but
    /// sends none of its packets back.
    const NAT: &str = "ip address add 10.9.0.1 dev lo
        mount -t tmpfs none /run; ip netns add b; ip link add out type veth peer in netns b
        ip address add 192.168.50.1/24 dev out; ip link set out up; ip route add 10.9.0.2 dev out
        ip -n b address add 192.168.50.2/24 dev in; ip -n b link set in up; ip -n b link set lo up
        ip -n b route add default via 192.168.50.1
        nft 'add table nat; add chain nat out { type nat hook output priority -100; }
            add rule nat out ip daddr 10.9.0.2 dnat to 192.168.50.2'";

    /// The first address is mistyped, which the leader finds.
    const JOIN_BEHIND_NAT: &str = r#"
        started() { until grep -qs 'Press Ctrl-C' $1; do kill -0 $!; sleep 0.1; done; }
        "$0" init prod --dir=a --node=a --advertise=10.9.0.1 >a.out 2>a.err &
        started a.out; grep -o 'cb1-.*' a.out >token
        b="ip netns exec b $0"
        $b join - --dir=b --node=b --advertise=10.9.0.3 <token || test $? = 4
        $b join - --dir=b --advertise=10.9.0.2 --behind-nat <token >b.out &
        started b.out
        until $b --config=b/nbdctl.toml balancer list | grep -q '^b .* up'; do sleep 0.1; done
        head -c 1M /dev/urandom >image
        $b --config=b/nbdctl.toml import image vol1 --create \
            --server=10.9.0.2:8090 --nbd=10.9.0.2:10809
        "$0" --config=a/nbdctl.toml export vol1 - --nbd=10.9.0.2:10809 | cmp - image"#;

    const FOUND_BEHIND_NAT: &str = r#"
        "$0" init prod --dir=a --node=a --advertise=10.9.0.3 >a.out &
        until grep -qs 'Press Ctrl-C' a.out; do kill -0 $!; sleep 0.1; done
        head -c 1M /dev/urandom >image
        "$0" --config=a/nbdctl.toml import image vol1 --create
        "$0" --config=a/nbdctl.toml export vol1 - | cmp - image
        "$0" --config=a/nbdctl.toml health --json | grep -qv control_silent"#;

    const INIT_AND_JOIN: &str = r#"
        "$0" init prod --dir=a --node=a --advertise=127.0.0.1 >a.out 2>a.err &
        until grep -qs 'Press Ctrl-C' a.out; do kill -0 $!; sleep 0.1; done
        grep -o 'cb1-.*' a.out | "$0" join - --dir=b --node=b --advertise=127.0.0.1 \
            --nbd-port=12001 --grpc-port=12002 --http-port=12003 \
            --nbd=12004 --http=12005 --api=12006"#;

    /// Runs `preparation` and `script` in namespaces, which end all processes. `$0` is `nbdctl`.
    #[track_caller]
    fn ends(preparation: &str, script: &str, code: i32, words: &[&str]) {
        require_tools!["unshare", "ip"];
        let root = tempfile::tempdir().unwrap();
        let isolated = |script: &str| {
            let mut command = without_settings("unshare");
            command.args(["--net", "--pid", "--mount-proc", "--fork", "--kill-child"]);
            command.args(["timeout", "150", "sh", "-ec"]);
            command.arg(format!("ip link set lo up\n{preparation}\n{script}"));
            command.arg(binary("nbdctl")).envs(SMALL_NODE).current_dir(&root);
            command
        };
        if !isolated("").status().unwrap().success() {
            return tools::skip(file!(), "needs namespaces with their own addresses and rules");
        }
        let (_, errors) = exits(&mut isolated(script), code);
        assert!(words.iter().all(|word| errors.contains(word)), "{errors}");
        let is_empty = root.path().read_dir().unwrap().next().is_none();
        assert!(code != 64 || is_empty, "a local check has left files");
    }

    #[test]
    fn a_machine_without_systemd_needs_a_directory() {
        let hide = if Path::new("/run/systemd").exists() {
            "mount -t tmpfs none /run/systemd"
        } else {
            ""
        };
        ends(hide, r#""$0" init prod"#, 64, &["systemd does not run", "--dir"]);
    }

    #[test]
    fn the_address_must_be_clear() {
        let init = r#""$0" init prod --dir=a --node=a"#;
        ends(TWO_ADDRESSES, init, 64, &["10.9.0.1, 10.9.0.2", "default route", "--advertise"]);
        let group = format!("{init} --advertise=224.0.0.1");
        ends(TWO_ADDRESSES, &group, 64, &["224.0.0.1 is not an address of this machine"]);
    }

    #[test]
    fn a_machine_behind_nat_announces_its_public_address() {
        require_tools!["nft"];
        ends(TWO_ADDRESSES, FOUND_BEHIND_NAT, 0, &["no card of this machine has 10.9.0.3"]);
        ends(NAT, JOIN_BEHIND_NAT, 0, &["cannot reach the node at 10.9.0.3"]);
    }

    #[test]
    fn a_failed_call_back_names_the_port() {
        ends(FIREWALL, INIT_AND_JOIN, 4, &["cannot reach the node", "open TCP port 12002"]);
    }
}
