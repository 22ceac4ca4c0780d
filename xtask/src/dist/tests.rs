//! Checks the content of the packages. `cargo xtask install-test` installs them.

use std::os::unix::fs::PermissionsExt as _;

use super::*;

// Method: the manual comes from the real program. A small program takes its place in the packages,
// because compressing a debug build takes minutes.
#[test]
fn the_archive_the_deb_and_the_chart_have_all_files() {
    nbd_testkit::require_tools!["dpkg-deb", "tar", "gzip"];
    let (root, nbdctl) = (process::workspace_root(), nbd_testkit::binary("nbdctl"));
    let manual = Manual::generate(&nbdctl).unwrap();
    let program = Program::inspect(Path::new("/bin/sh")).unwrap();
    let release = Release::new(&root, &program, &manual).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    let run = |command: &mut Command| process::output(command.current_dir(at)).unwrap();
    let archive = archive::make(&release, at).unwrap();
    let (deb, _) = deb::make(&release, at).unwrap();
    fs::create_dir(at.join("local")).unwrap();
    run(Command::new("tar").args(["-C", "local", "--strip-components=1", "-xpf"]).arg(archive));
    run(Command::new("dpkg-deb").arg("--raw-extract").arg(deb).arg("deb"));
    run(Command::new("gzip").args(["--decompress", "--recursive", "deb/usr/share/man"]));

    let registry: Registry = "localhost:5000/team/".parse().unwrap();
    run(Command::new("tar").arg("-xf").arg(chart::make(&release, Some(&registry), at).unwrap()));
    let values = fs::read_to_string(at.join("cinderblock/values.yaml")).unwrap();
    let (image, rest) = values.split_once("\ntokenSecret:").unwrap();
    assert!(image.contains("repository: \"localhost:5000/team/cinderblock\""), "{image}");
    assert!(!rest.contains("localhost:5000"), "{rest}");
    let chart = fs::read_to_string(at.join("cinderblock/Chart.yaml")).unwrap();
    assert!(chart.contains(&format!("\nversion: {VERSION}\nappVersion: {VERSION}\n")), "{chart}");
    for file in ["templates/driver/node.yaml", "update-replicas.sh", "files/alerts.yml"] {
        assert!(at.join("cinderblock").join(file).is_file(), "the chart lacks {file}");
    }

    for (top, prefix, zsh) in
        [("local", "/usr/local", "site-functions"), ("deb/usr", "/usr", "vendor-completions")]
    {
        let top = at.join(top);
        let has = |file: &str, parts: &[&str]| {
            let text = fs::read_to_string(top.join(file)).expect(file);
            for part in parts {
                assert!(text.contains(part), "{file} lacks {part:?}:\n{text}");
            }
            assert!(!text.contains(nbdctl.to_str().unwrap()), "{file} has a path of this machine");
            text
        };
        let mode = fs::metadata(top.join("bin/nbdctl")).unwrap().permissions().mode();
        assert_eq!(mode & 0o7777, 0o755);
        for (service, unit) in SERVICES.into_iter().zip(["nbd-replica@", "nbd-lb", "nbd-control"]) {
            assert_eq!(fs::read_link(top.join("bin").join(service)).unwrap(), Path::new("nbdctl"));
            let start = format!("\nExecStart={prefix}/bin/{service}\n");
            let check = format!("\nExecReload={prefix}/bin/{service} --check-config\n");
            has(&format!("lib/systemd/system/{unit}.service"), &[&start, &check]);
            has(&format!("share/man/man8/{service}.8"), &["NBD_CLUSTER_FILE", "nbdctl(1)"]);
            has(&format!("share/bash-completion/completions/{service}"), &["--check-config"]);
        }
        has("lib/systemd/system/nbd-balance.service", &[&format!("={prefix}/bin/nbdctl balance")]);
        assert_eq!(fs::read_link(top.join("bin/nbd-attach")).unwrap(), Path::new("nbdctl"));
        has("lib/systemd/system/nbd-attach.service", &[&format!("={prefix}/bin/nbd-attach\n")]);
        has("lib/systemd/system/nbd-volume@.service", &[&format!("={prefix}/bin/nbdctl attach")]);
        has("lib/systemd/system/nbd-docker.service", &[&format!("={prefix}/bin/nbd-docker\n")]);
        has("lib/systemd/system/nbd-backup.service", &[&format!("={prefix}/bin/nbdctl backup")]);
        has("lib/systemd/system/nbd-socket.service", &[&format!("={prefix}/bin/nbd-socket ")]);
        has("lib/systemd/system/nbd-socket.socket", &["SocketGroup=cinderblock-nbd\n"]);
        has("lib/systemd/system/nbd-backup.timer", &["OnCalendar="]);
        has("share/man/man8/nbd-docker.8", &["NBD_DOCKER_PROJECT"]);
        has("share/man/man8/nbd-csi.8", &["CSI_ENDPOINT"]);
        has("share/man/man8/nbd-attach.8", &["NBD_ATTACH_STATE_DIR"]);
        has("share/cinderblock/keepalived.conf", &[&format!("\"{prefix}/bin/nbdctl probe")]);
        has("share/man/man1/nbdctl-balance.1", &["NBD_BALANCE_BACKENDS"]);
        let page = has("share/man/man1/nbdctl.1", &[r"nbdctl\-service(1)", "EXIT CODES"]);
        assert!(!page.contains(r"run\-child"), "hidden commands have no page");
        has("share/man/man1/nbdctl-volume-create.1", &[r"\-\-size", r"\-\-server", "EXAMPLES"]);
        has("share/bash-completion/completions/nbdctl", &["complete-names"]);
        has(&format!("share/zsh/{zsh}/_nbdctl"), &["complete-names"]);
        has("share/fish/vendor_completions.d/nbdctl.fish", &["complete-names"]);
        has("lib/sysusers.d/cinderblock.conf", &["u cinderblock"]);
        has("lib/tmpfiles.d/cinderblock.conf", &["/etc/cinderblock"]);
        has("share/cinderblock/alerts.yml", &["alert:"]);
        has("share/doc/cinderblock/docs/internals/SAFETY.md", &["# Safety rules"]);
        let broken = crate::tidy::manual::findings(&top.join("share/doc/cinderblock")).unwrap();
        assert_eq!(broken, [], "the manual may link only to files that the packages have");
        let licences = "share/doc/cinderblock/THIRD-PARTY-LICENSES.txt";
        let licences =
            has(licences, &["\ntokio v1.", "\nraft v0.", "Permission is hereby granted"]);
        assert!(!licences.contains("\nproptest v"), "crates of tests are not shipped");
    }
}

#[test]
fn the_services_accept_the_example_cluster() {
    let example = process::workspace_root().join("deploy/systemd/cluster.toml");
    let mut check = Command::new(nbd_testkit::binary("nbdctl"));
    check.env_clear().args(["service", "nbd-replica", "--node=nbd-1-3", "--data-dir=unused"]);
    process::output(check.args(["--check-config", "--cluster"]).arg(example)).unwrap();
}

#[test]
fn only_old_packages_are_removed() {
    let directory = tempfile::tempdir().unwrap();
    for name in ["cinderblock_0.0.1_amd64.deb", CHECKSUMS, ".cargo-lock"] {
        fs::write(directory.path().join(name), "").unwrap();
    }
    remove_old_packages(directory.path()).unwrap();
    let left = tree::files_below(directory.path()).unwrap();
    assert_eq!(left, [directory.path().join(".cargo-lock")]);
}

#[test]
fn a_registry_needs_a_host_and_plain_names() {
    for good in ["registry.example", "localhost/a", "mirror:5000/a/b-c"] {
        assert_eq!(good.parse::<Registry>().unwrap().qualify("x"), format!("{good}/x"));
    }
    for bad in ["", "team", "https://a.example", "a.example/Team", "a.example/b:1", "a.example/\""]
    {
        assert!(bad.parse::<Registry>().is_err(), "{bad}");
    }
}
