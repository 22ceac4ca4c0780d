//! Configuration and start-up errors.

use std::fs;
use std::net::TcpListener;

use nbd_testkit::Cluster;

use crate::lifecycle::run::{self, Run};

/// A cluster file, and flags that would start its node `a`.
struct NodeSetup {
    directory: tempfile::TempDir,
    flags: [String; 3],
}

impl NodeSetup {
    fn new(toml: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cluster.toml");
        fs::write(&file, toml).unwrap();
        let flags = [
            format!("--cluster={}", file.display()),
            "--node=a".to_owned(),
            format!("--data-dir={}", directory.path().join("data").display()),
        ];
        Self { directory, flags }
    }

    fn run(&self, more: &[&str]) -> Run {
        let flags: Vec<&str> =
            self.flags.iter().map(String::as_str).chain(more.iter().copied()).collect();
        Run::new(&flags, &[])
    }

    fn data(&self) -> std::path::PathBuf {
        self.directory.path().join("data")
    }
}

/// A cluster of the nodes a, b and c, of which a holds the only shard.
fn three_nodes() -> String {
    let mut text = "name = \"demo\"\n".to_owned();
    for (name, port) in [("a", 11_201), ("b", 11_211), ("c", 11_221)] {
        text += &format!(
            "[[nodes]]\nname = \"{name}\"\nnbd = \"127.0.0.1:{port}\"\n\
             grpc = \"127.0.0.1:{}\"\nhttp = \"127.0.0.1:{}\"\n",
            port + 1,
            port + 2
        );
    }
    text + "[[shards]]\nreplicas = [\"a\"]\n"
}

#[test]
fn an_invalid_configuration_is_a_usage_error() {
    let good = three_nodes();
    let wrong = |from: &str, to: &str, words: &[&str]| {
        assert!(good.contains(from));
        let mut text = good.replacen(from, to, 1);
        if words.contains(&"no shard") {
            // This node listens, and asks the others whether a planner will give it replicas.
            for port in (0..9).map(|at| 11_201 + at / 3 * 10 + at % 3) {
                text = text.replace(&format!(":{port}"), &format!(":{}", nbd_testkit::free_port()));
            }
        }
        let setup = NodeSetup::new(&text);
        setup.run(&[]).assert_fails(64, words);
        assert!(!setup.data().exists(), "a data directory was made for {to:?}");
    };
    wrong("[\"a\"]", "[\"a\", \"b\", \"a\"]", &["shards[0]", "a"]);
    wrong("[\"a\"]", "[\"b\"]", &["node a", "no shard"]);
    wrong("[\"a\"]", "[\"z\"]", &["shards[0]", "z"]);
    wrong("[\"a\"]", "[]", &["shards[0]"]);
    wrong("127.0.0.1:11201", "127.0.0.1", &["nodes[0].nbd", "127.0.0.1"]);
    wrong("127.0.0.1:11201", "127.0.0.1:0", &["nodes[0].nbd"]);
    wrong("127.0.0.1:11201", "127.0.0.1:11202", &["127.0.0.1:11202"]);
    wrong("name = \"b\"", "name = \"a\"", &["nodes[1].name"]);
    wrong("name = \"demo\"", "name = \"de mo\"", &["name", "de mo"]);
    wrong("name = \"demo\"", "nane = \"demo\"", &["line 1"]);
    wrong("name = \"demo\"\n", "", &["name"]);
    wrong("name = \"demo\"", "name = \"demo", &["cluster.toml", "line 1"]);
    wrong(
        "[[shards]]",
        "[volumes]\ndefault_size = \"1000\"\n[[shards]]",
        &["default_size", "1000"],
    );
    wrong("[[shards]]", "[volumes]\ndefault_size = \"big\"\n[[shards]]", &["default_size", "big"]);
    wrong("[[shards]]", "[volumes]\ndefault_size = \"1EiB\"\n[[shards]]", &["default_size"]);

    let setup = NodeSetup::new("\0\u{1}not toml");
    setup.run(&[]).assert_fails(64, &["cluster.toml", "line 1"]);
    let setup = NodeSetup::new("");
    setup.run(&[]).assert_fails(64, &["cluster.toml"]);

    let data = format!("--data-dir={}", setup.data().display());
    let missing = setup.directory.path().join("nowhere.toml");
    let cluster = format!("--cluster={}", missing.display());
    Run::new(&[&cluster, "--node=a", &data], &[])
        .assert_fails(64, &["nowhere.toml", "does not exist", "NBD_JOIN"]);
    Run::new(&["--node=a", &data], &[])
        .assert_fails(64, &["no cluster", "--cluster", "NBD_SHARDS"]);
    let shards = [("NBD_SHARDS", "[[\"a\"")];
    Run::new(&["--node=a", &data], &shards).assert_fails(64, &["NBD_SHARDS"]);
}

#[test]
fn invalid_flags_are_usage_errors() {
    let setup = NodeSetup::new(&three_nodes());
    let unknown = [&setup.flags[0], "--node=z", &setup.flags[2]];
    Run::new(&unknown, &[]).assert_fails(64, &["node z", "a, b, c"]);
    let out_of_range = [
        ("--log-segment-bytes", "2MiB"),
        ("--log-segment-bytes", "2GiB"),
        ("--log-segment-bytes", "4194816"),
        ("--log-bytes-max", "128MiB"),
        ("--log-cache-bytes", "1KiB"),
        ("--direct-write-bytes", "8MiB"),
        ("--checkpoint-log-bytes", "600MiB"),
        ("--request-bytes-max", "1MiB"),
    ];
    for (flag, value) in out_of_range {
        setup.run(&[&format!("{flag}={value}")]).assert_fails(64, &[flag, "must be"]);
    }
    let unparsable = [
        "--log-bytes-max=lots",
        "--log-bytes-max=-1",
        "--log-bytes-max=99999999999999999999GiB",
        "--connections-max=0",
        "--connections-max=many",
        "--health-deadline=soon",
        "--shutdown-deadline=-1s",
        "--log-format=xml",
        "--no-such-flag",
    ];
    for flag in unparsable {
        let name = flag.split('=').next().unwrap();
        setup.run(&[flag]).assert_fails_with_help(64, &[name]);
    }
    let bad_name = [&setup.flags[0], "--node=a b", &setup.flags[2]];
    Run::new(&bad_name, &[]).assert_fails_with_help(64, &["--node"]);
    Run::new(&[], &[]).assert_fails_with_help(64, &["required"]);
    assert!(!setup.data().exists());
}

#[test]
fn start_errors_are_reported_in_one_line() {
    let mut cluster = Cluster::builder().name("mine").start();
    let node = cluster.node();
    let ((_, nbd), (_, grpc)) = (node.nbd_address(), node.grpc_address());
    let (_, http) = node.http_address();
    let running = node.data_directory().display().to_string();
    let text = fs::read_to_string(cluster.cluster_file()).unwrap();
    let file = cluster.directory().join("other.toml");
    let try_start = |text: &str, name: &str, data: &str| {
        fs::write(&file, text).unwrap();
        let cluster = format!("--cluster={}", file.display());
        let (node, data) = (format!("--node={name}"), format!("--data-dir={data}"));
        Run::new(&[&cluster, &node, &data], &[])
    };
    let elsewhere = |text: &str| {
        // Borrow free ports from a cluster that is never started.
        let free = Cluster::builder().prepare();
        let free = free.node();
        let ports = [
            (nbd, free.nbd_address().1),
            (grpc, free.grpc_address().1),
            (http, free.http_address().1),
        ];
        ports.into_iter().fold(text.to_owned(), |text, (from, to)| {
            text.replace(&format!(":{from}\""), &format!(":{to}\""))
        })
    };
    let unused = cluster.directory().join("unused").display().to_string();

    // Ports that are in use.
    let run = try_start(&text, "nbd-1-1", &unused);
    run.assert_fails(1, &["NBD", &format!("127.0.0.1:{nbd}"), "in use"]);
    let moved = elsewhere(&text);
    let http_taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = http_taken.local_addr().unwrap();
    let (before, after) = moved.split_once("http = \"").unwrap();
    let (_, after) = after.split_once('"').unwrap();
    let run = try_start(&format!("{before}http = \"{taken}\"{after}"), "nbd-1-1", &unused);
    run.assert_fails(1, &["HTTP", &taken.to_string(), "in use"]);

    // Data directories that are locked, foreign or invalid.
    let run = try_start(&elsewhere(&text), "nbd-1-1", &running);
    run.assert_fails(1, &[&running, "use"]);
    assert!(cluster.node().connect("still").unwrap().write(0, b"works").is_ok());
    assert!(cluster.node_mut().terminate().success());
    let run = try_start(&text.replace("mine", "theirs"), "nbd-1-1", &running);
    run.assert_fails(1, &[&running, "mine", "theirs"]);
    let run = try_start(&text.replace("nbd-1-1", "nbd-9-9"), "nbd-9-9", &running);
    run.assert_fails(1, &[&running, "nbd-1-1", "nbd-9-9"]);
    let run = try_start(&text, "nbd-1-1", "/dev/null/data");
    run.assert_fails(1, &["/dev/null/data"]);

    // The failed starts did not damage the node's data.
    cluster.node_mut().start();
    assert_eq!(cluster.node().connect("still").unwrap().read(0, 5).unwrap(), b"works");
}

#[test]
fn a_node_waits_for_an_unavailable_address() {
    // This address is reserved for documentation, so no machine has it.
    let elsewhere = three_nodes().replacen("127.0.0.1:11201", "192.0.2.1:11201", 1);
    let setup = NodeSetup::new(&elsewhere);
    run::assert_waits_for_address(&setup.flags.each_ref().map(String::as_str));
}

#[test]
fn an_unrelated_directory_is_left_untouched() {
    let setup = NodeSetup::new(&three_nodes());
    let data = setup.data();
    fs::create_dir(&data).unwrap();
    fs::write(data.join("thesis.tex"), "years of work").unwrap();
    setup.run(&[]).assert_fails(1, &[&data.display().to_string(), "not empty"]);
    let names: Vec<_> = fs::read_dir(&data).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(names, ["thesis.tex"]);
}

#[test]
fn check_config_prints_settings_without_side_effects() {
    let setup = NodeSetup::new(&three_nodes());
    // The check binds no port, so it passes although the port is in use.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    fs::write(setup.directory.path().join("cluster.toml"), three_nodes().replace("11201", &port))
        .unwrap();
    let run = setup.run(&["--check-config"]);
    assert_eq!((run.code, run.stderr.as_str()), (Some(0), ""), "{run:?}");
    for word in ["demo", &port, &setup.data().display().to_string()] {
        assert!(run.stdout.contains(word), "{word} is not in {}", run.stdout);
    }
    assert!(!setup.data().exists());
    setup.run(&["--check-config", "--log-bytes-max=1MiB"]).assert_fails(64, &["--log-bytes-max"]);
}

#[test]
fn check_config_prints_units_and_prefers_flags_to_variables() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data").display().to_string();
    let environment = [
        ("NBD_SHARDS", r#"[["a"]]"#),
        ("NBD_NODE", "a"),
        ("NBD_DATA_DIR", &data),
        ("NBD_DEFAULT_SIZE", "7GiB"),
        ("NBD_LOG_BYTES_MAX", "3GiB"),
    ];
    let printed = |arguments: &[&str], expected: &[&str]| {
        let run = Run::new(arguments, &environment);
        assert_eq!(run.code, Some(0), "{run:?}");
        for word in expected {
            assert!(run.stdout.contains(word), "{word} is not in {}", run.stdout);
        }
    };
    printed(&["--check-config"], &["7GiB", "3GiB", "10s"]);
    printed(&["--check-config", "--log-bytes-max=5GiB"], &["7GiB", "5GiB", "10s"]);
}

#[test]
fn the_environment_alone_describes_a_node() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data").display().to_string();
    let environment = [
        ("NBD_SHARDS", r#"[["nbd-1-1"],["nbd-2-1"]]"#),
        ("NBD_NODE", "nbd-2-1"),
        ("NBD_DATA_DIR", &data),
    ];
    let run = Run::new(&["--check-config"], &environment);
    assert_eq!(run.code, Some(0), "{run:?}");
    for word in ["nbd-2-1", "10809", "8080", "cinderblock", &data] {
        assert!(run.stdout.contains(word), "{word} is not in {}", run.stdout);
    }
    let three =
        [("NBD_SHARDS", r#"[["nbd-2-1","nbd-2-2","nbd-2-3"]]"#), environment[1], environment[2]];
    let run = Run::new(&["--check-config"], &three);
    assert_eq!(run.code, Some(0), "{run:?}");
    assert!(run.stdout.contains("nbd-2-3:7400"), "{run:?}");
}
