//! `nbdctl init` and `nbdctl join` are killed at each write, and repeated.
//!
//! Each write takes effect through a rename, at which strace kills the command. Only the main
//! thread is traced: the writes of the node have their own crash tests.

mod long {
    use std::fs;

    use nbd_testkit::{require_tools, wait_until, without_settings};

    use crate::setup::support::{Machine, Member as _, SMALL_NODE, Sample};

    /// The keys, certificates and settings of a machine are more files than this.
    const WRITES_MIN: u32 = 15;

    /// Returns `false` if the command has fewer writes, and so gets to serve.
    fn is_killed_at(write: u32, machine: &mut Machine, arguments: &[&str]) -> bool {
        let (command, mut strace) = (machine.command(arguments), without_settings("strace"));
        strace.arg("--trace=/^rename").arg(format!("--inject=/^rename:signal=KILL:when={write}"));
        strace.arg(command.get_program()).args(command.get_args()).envs(SMALL_NODE);
        machine.spawn(strace);
        let is_killed = !machine.serves();
        assert_eq!(is_killed, machine.errors().contains("killed by SIGKILL"));
        assert!(is_killed || write > WRITES_MIN);
        is_killed
    }

    fn wipe(machine: &mut Machine) {
        machine.kill();
        fs::remove_dir_all(&machine.dir).unwrap();
    }

    #[test]
    fn init_can_be_repeated_after_each_write() {
        require_tools!("strace");
        let root = tempfile::tempdir().unwrap();
        let (mut a, mut write) = (Machine::new(root.path(), "a"), 1);
        while is_killed_at(write, &mut a, &["init", "prod"]) {
            a.start_with(&["init", "prod"]);
            assert!(a.output().contains("nbdctl join cb1-"), "write {write}");
            a.run(&["volume", "create", "vol1", "--size=1MiB"]);
            wipe(&mut a);
            write += 1;
        }
    }

    #[test]
    fn a_new_address_can_be_repeated_after_each_write() {
        require_tools!("strace");
        let root = tempfile::tempdir().unwrap();
        let mut a = Machine::init(root.path(), "a");
        let sample = Sample::store(&a);
        for (write, host) in (1..).zip(["127.0.0.2", "127.0.0.1"].into_iter().cycle()) {
            a.kill();
            a.host = host;
            if !is_killed_at(write, &mut a, &["join"]) {
                break;
            }
            a.start_with(&["join"]);
            wait_until("the address", || a.json(&["ca", "list"])[1]["hosts"][0] == host);
            sample.check(&a);
        }
    }

    #[test]
    fn a_new_ca_can_be_repeated_after_each_write() {
        require_tools!("strace");
        let root = tempfile::tempdir().unwrap();
        let mut a = Machine::init(root.path(), "a");
        let sample = Sample::store(&a);
        for write in 1.. {
            a.lose_system_disk();
            if !is_killed_at(write, &mut a, &["init", "prod", "--new-ca"]) {
                break;
            }
            a.start_with(&["init", "prod", "--new-ca"]);
            wait_until("the new CA in the record", || a.can(&["invite", "machine"]));
            sample.check(&a);
        }
    }

    #[test]
    fn join_can_be_repeated_after_each_write_with_one_use() {
        require_tools!("strace");
        let root = tempfile::tempdir().unwrap();
        let [mut a, mut b] = ["a", "b"].map(|name| Machine::new(root.path(), name));
        for write in 1.. {
            a.start_with(&["init", "prod"]);
            let token = a.invite(&["machine", "--uses=1"]);
            if !is_killed_at(write, &mut b, &["join", &token]) {
                break;
            }
            b.start_with(&["join", &token]);
            b.run(&["node", "show", "b"]);
            wipe(&mut b);
            wipe(&mut a);
        }
    }
}
