//! Validates the files under `deploy/` with `deploy/tests/check.py` and `deploy/tests/chart`. A
//! check is skipped if its tool is missing.

use std::path::{Path, PathBuf};
use std::process::Command;

use nbd_system::upgrade::Release;
use nbd_testkit::require_tools;
use nbd_testkit::tools::{conda_tool, python_tool, skip};

/// The Python interpreter that has the packages for the checks, or else the system's.
fn python() -> PathBuf {
    let beside = |tool: PathBuf| Some(tool.parent()?.join("python3"));
    python_tool("kubernetes-validate").and_then(beside).unwrap_or_else(|| "python3".into())
}

fn check(name: &str) {
    let root = nbd_testkit::checkout();
    let output = Command::new(python())
        .arg("deploy/tests/check.py")
        .arg(name)
        .current_dir(root)
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}{error}");
    if let Some((_, reason)) = stdout.split_once("SKIPPED: ") {
        skip(file!(), reason.lines().next().unwrap_or_default());
        return;
    }
    assert!(stdout.contains("1 passed, 0 failed, 0 skipped"), "{stdout}");
}

#[test]
fn rules_and_dashboard_name_metrics_that_exist() {
    require_tools!["python3"];
    check("monitoring");
}

#[test]
fn compose_accepts_its_files() {
    require_tools!["python3"];
    check("compose");
}

#[test]
fn manifests_fit_the_schemas_of_kubernetes() {
    require_tools!["python3"];
    check("kubernetes");
}

#[test]
fn the_chart_renders_what_its_values_promise() {
    let Some(helm) = conda_tool("helm") else { return skip(file!(), "needs micromamba") };
    if python_tool("kubernetes-validate").is_none() {
        return skip(file!(), "needs the Python package kubernetes-validate");
    }
    let mut script = Command::new(python());
    script.args(["-B", "-m", "chart.rendering"]).arg(helm);
    script.current_dir(nbd_testkit::checkout().join("deploy/tests"));
    assert!(script.status().unwrap().success());
}

#[test]
fn units_are_valid() {
    require_tools!["python3"];
    check("systemd");
}

#[test]
fn nbdctl_has_its_addresses_in_every_container() {
    require_tools!["python3"];
    check("nbdctl");
}

#[test]
fn the_tls_overlay_builds_and_gives_each_pod_its_secret() {
    require_tools!["python3"];
    check("kubernetes-tls");
}

#[test]
fn a_mount_at_boot_waits_for_the_attach() {
    require_tools!["python3"];
    check("fstab");
}

#[test]
fn the_chart_runs_a_cluster_and_keeps_its_data() {
    run_chart("life", tempfile::tempdir().unwrap().path());
}

#[test]
fn the_chart_secures_and_updates_a_cluster_and_restores_a_claim() {
    run_chart("unattended", tempfile::tempdir().unwrap().path());
}

#[test]
fn the_chart_replaces_the_pods_of_lost_machines_and_failed_volumes() {
    run_chart("failures", tempfile::tempdir().unwrap().path());
}

#[test]
fn the_chart_replaces_the_pods_of_a_real_kubelet() {
    const UNSUPPORTED: i32 = 77;
    require_tools!["python3", "strip"];
    let mut rig = Command::new(nbd_testkit::checkout().join("testing/kernel-nbd/kernel-nbd"));
    let status = rig.args(["prepare", "--engine=tcg", "--packages=docker.io"]).status().unwrap();
    if status.code() == Some(UNSUPPORTED) {
        return skip(file!(), "needs a host that can run the kernel guest");
    }
    assert!(status.success());
    run_chart("real-kubelet", tempfile::tempdir().unwrap().path());
}

#[test]
fn the_chart_upgrades_an_earlier_release_with_its_values() {
    require_tools!["git", "zstd"];
    let release = Release::named("a80df317");
    let Some(release) = release.filter(|_| cfg!(target_arch = "x86_64")) else {
        return skip(file!(), "needs earlier releases, which run on x86-64");
    };
    let directory = tempfile::tempdir().unwrap();
    let mut git = Command::new("git");
    git.args(["archive", "--prefix=cinderblock/", "--output"]);
    git.arg(directory.path().join("earlier.tgz")).arg(format!("{}:deploy/chart", release.name()));
    if !git.current_dir(nbd_testkit::checkout()).status().unwrap().success() {
        return skip(file!(), "needs the history of the repository");
    }
    release.unpack_program(&directory.path().join("earlier"));
    run_chart("upgrade", directory.path());
}

fn run_chart(scenario: &str, directory: &Path) {
    require_tools!["python3", "unshare", "ip", "bwrap", "openssl"];
    let Some(helm) = conda_tool("helm") else { return skip(file!(), "needs micromamba") };
    // The namespaces have no route to the outside, and all their processes end with the script.
    let isolated = |program| {
        let mut unshare = nbd_testkit::without_settings("unshare");
        unshare.args([
            "--map-root-user",
            "--net",
            "--pid",
            "--kill-child",
            "--mount-proc",
            program,
        ]);
        unshare
    };
    if !isolated("true").status().unwrap().success() {
        return skip(file!(), "needs user namespaces");
    }
    let mut script = isolated("python3");
    script.args(["-B", "-m", "chart", scenario]);
    script.current_dir(nbd_testkit::checkout().join("deploy/tests"));
    script.arg(nbd_testkit::binary("nbdctl")).arg(helm.parent().unwrap()).arg(directory);
    assert!(script.status().unwrap().success());
}
