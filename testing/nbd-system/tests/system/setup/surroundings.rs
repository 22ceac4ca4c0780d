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

    const INIT_AND_JOIN: &str = r#"
        "$0" init prod --dir=a --node=a --advertise=127.0.0.1 >a.out 2>a.err &
        until grep -qs 'Press Ctrl-C' a.out; do kill -0 $!; sleep 0.1; done
        grep -o 'cb1-.*' a.out | "$0" join - --dir=b --node=b --advertise=127.0.0.1 \
            --nbd-port=12001 --grpc-port=12002 --http-port=12003 \
            --nbd=12004 --http=12005 --api=12006"#;

    /// Runs `preparation` and `script` in namespaces, which end all processes. `$0` is `nbdctl`.
    #[track_caller]
    fn refuses(preparation: &str, script: &str, code: i32, words: &[&str]) {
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
        refuses(hide, r#""$0" init prod"#, 64, &["systemd does not run", "--dir"]);
    }

    #[test]
    fn the_address_must_be_clear_and_of_this_machine() {
        let init = r#""$0" init prod --dir=a --node=a"#;
        refuses(TWO_ADDRESSES, init, 64, &["10.9.0.1, 10.9.0.2", "default route", "--advertise"]);
        let foreign = format!("{init} --advertise=10.9.0.3");
        refuses(TWO_ADDRESSES, &foreign, 64, &["10.9.0.3 is not an address of this machine"]);
    }

    #[test]
    fn a_failed_call_back_names_the_port() {
        refuses(FIREWALL, INIT_AND_JOIN, 4, &["cannot reach the node", "open TCP port 12002"]);
    }
}
