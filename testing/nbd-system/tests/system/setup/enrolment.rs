//! The limits of a join, and the joins that a cluster refuses.

mod long {
    use std::time::Duration;
    use std::{fs, thread};

    use nbd_model::FormatLevel;
    use nbd_testkit::{require_tools, wait_until};
    use serde_json::json;

    use crate::setup::support::{Client, Machine, Member as _};
    use crate::tls::https::{answer, curl};
    use crate::up::support::fails;

    #[track_caller]
    fn refuses(name: &str, token: &str, code: i32, words: &str) {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine::new(root.path(), name);
        let (found, errors) = fails(&mut machine.command(&["join", token]));
        assert!(found == code && errors.contains(words), "exit code {found}: {errors}");
        assert!(!machine.dir.exists() && !errors.contains(token));
    }

    #[test]
    fn an_expired_or_removed_invitation_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let a = Machine::init(root.path(), "a");
        let removed = a.json(&["invite", "machine"]);
        a.run(&["invite", "rm", removed["id"].as_str().unwrap()]);
        refuses("b", removed["token"].as_str().unwrap(), 5, "nbdctl invite");

        let expired = a.invite(&["machine", "--for=1s"]);
        thread::sleep(Duration::from_secs(2));
        refuses("b", &expired, 5, "expired");
    }

    #[test]
    fn a_server_with_another_ca_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let mut a = Machine::init(root.path(), "a");
        a.stop();
        let mut other = Machine::new(root.path(), "other");
        other.api = a.api;
        other.start_with(&["init", "prod"]);
        refuses("b", &a.token(), 5, "another CA");
    }

    #[test]
    fn a_release_below_the_format_level_is_refused_and_costs_no_use() {
        let root = tempfile::tempdir().unwrap();
        let next_release = |name: &str, arguments: &[&str]| {
            let mut machine = Machine::new(root.path(), name);
            let mut command = machine.command(arguments);
            command.env("NBD_TRIAL_FORMAT_LEVEL", "true");
            machine.spawn(command);
            machine.wait_until_serving();
            machine
        };
        let a = next_release("a", &["init", "prod"]);
        assert_eq!(a.json(&["cluster", "upgrade"])["level"], FormatLevel::TRIAL.get());
        let token = a.invite(&["machine", "--uses=1"]);
        refuses("b", &token, 3, "format level");
        next_release("b", &["join", &token]);
    }

    #[test]
    fn the_only_voter_is_not_replaced() {
        let root = tempfile::tempdir().unwrap();
        let a = Machine::init(root.path(), "a");
        let before = a.json(&["ca", "list", "--all"]);
        refuses("a", &a.invite(&["machine", "a", "--replace"]), 3, "first add a machine");
        assert_eq!(a.json(&["ca", "list", "--all"]), before);
        a.run(&["volume", "create", "vol1", "--size=1MiB"]);
    }

    #[test]
    fn no_command_line_of_a_machine_shows_its_token() {
        let root = tempfile::tempdir().unwrap();
        let a = Machine::init(root.path(), "a");
        let b = Machine::join(root.path(), "b", &a.token());
        let read = |pid: u32, file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
        let status = read(b.pids()[0], "status");
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:\t")).unwrap();
        let supervisor = parent.parse().unwrap();
        assert!(read(supervisor, "cmdline").contains("\0join\0"));
        for pid in b.pids().into_iter().chain([supervisor]) {
            assert!(!read(pid, "cmdline").contains(&a.token()));
        }
    }

    #[test]
    fn requests_without_an_invitation_are_limited_and_keep_nobody_out() {
        require_tools!["curl"];
        let root = tempfile::tempdir().unwrap();
        let a = Machine::init(root.path(), "a");
        let token = a.invite(&["client", "web"]);
        fs::copy(a.dir.join("tls/root/ca-cert.pem"), root.path().join("ca-cert.pem")).unwrap();
        let url = format!("https://127.0.0.1:{}/api/v1/enrol", a.api);
        // Returns the last status. One curl for all requests is fast enough on a busy machine.
        let post = |secret: &str, count: usize| {
            let mut curl = curl(root.path());
            curl.args(["--header", "Content-Type: application/json", "--data"]);
            curl.arg(json!({"secret": secret, "requests": []}).to_string());
            answer(curl.args(vec![&url; count])).0
        };
        assert_eq!(post(&"x".repeat(8 << 10), 1), 413);
        assert!(matches!(post("unknown", 1), 401 | 403));
        wait_until("the limit", || post("unknown", 30) == 429);
        thread::scope(|scope| {
            let join = scope.spawn(|| Client::join(root.path(), "web", &token));
            while !join.is_finished() {
                post("unknown", 30);
            }
        });
    }
}
