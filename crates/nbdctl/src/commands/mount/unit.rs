//! The systemd unit of a mount at boot. The volume's name and the options are only in the plan.

use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use super::plan::Plan;

/// The name of a unit has at most 255 bytes.
const PATH_CHARS_MAX: usize = 100;

/// `nbd-mount-srv-db` for `/srv/db`. A hash tells paths apart that would get the same name.
pub(super) fn name(directory: &Path) -> String {
    let path = directory.to_string_lossy();
    let plain = |c: char| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' };
    let words: String = path.chars().take(PATH_CHARS_MAX).map(plain).collect();
    if words.replace('-', "/") == path {
        return format!("nbd-mount{words}");
    }
    format!("nbd-mount{words}.{:08x}", xxh3_64(path.as_bytes()) >> 32)
}

/// `nodes` are the units of this machine's nodes.
pub(super) fn text(plan: &Plan, plan_file: &Path, program: &Path, nodes: &[String]) -> String {
    let parents = plan.directory.ancestors().skip(1).filter(|it| it.parent().is_some());
    let earlier = parents.map(|it| format!("{}.service", name(it))).chain(nodes.iter().cloned());
    let earlier = earlier.collect::<Vec<_>>().join(" ");
    let paths = [plan.directory.as_path(), program].into_iter().chain(plan.target.tls.as_deref());
    let paths = paths.chain(plan.key_file.as_deref()).map(quoted).collect::<Vec<_>>().join(" ");
    let [directory, plan_file, program] = [&*plan.directory, plan_file, program].map(quoted);
    format!(
        "\
# `nbdctl mount --at-boot` wrote this file, and `nbdctl umount` removes it.
[Unit]
Description=Cinderblock volume at {directory}
# Otherwise multi-user.target would wait for the cluster.
DefaultDependencies=no
Conflicts=shutdown.target
Before=shutdown.target
# With Requires, a restart of the device manager would unmount the volume.
Wants=network-online.target nbd-attach.service
# At shutdown, all of these outlast the mount.
After=basic.target network.target network-online.target
After=nbd-attach.service nbd-balance.service nbd-lb.service {earlier}
RequiresMountsFor={paths}

[Service]
Type=oneshot
RemainAfterExit=yes
TimeoutStartSec=infinity
ExecStart={program} start-mount {plan_file}
# Unlike ExecStop, this also follows an interrupted start.
ExecStopPost={program} stop-mount {plan_file}

[Install]
WantedBy=multi-user.target
"
    )
}

fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy().replace('\\', r"\\").replace('"', "\\\"");
    format!("\"{}\"", text.replace('%', "%%").replace(char::is_control, "?"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::process::Command;

    use nbd_attach::{Target, WriterId};

    use super::*;

    #[test]
    fn each_directory_has_its_own_short_name() {
        assert_eq!(name(Path::new("/srv/db")), "nbd-mount-srv-db");
        let (long, longer) = ("/x".repeat(200), "/x".repeat(201));
        let paths = ["/a/b", "/a-b", "/a b", "/a%b", "/aäb", long.as_str(), longer.as_str()];
        let names = BTreeSet::from(paths.map(|path| name(Path::new(path))));
        assert_eq!(names.len(), paths.len());
        assert!(names.iter().all(|name| name.is_ascii() && name.len() < 200));
    }

    #[test]
    fn systemd_orders_the_unit_after_the_cluster_and_before_no_target_of_the_boot() {
        nbd_testkit::require_tools!["systemd-analyze"];
        let target = Target {
            volume: "a\nb".to_owned(),
            writer_id: WriterId::random(),
            read_only: false,
            snapshot: None,
            servers: Vec::new(),
            follows_cluster: false,
            preference: nbd_attach::Preference::IN_ORDER,
            migration: nbd_attach::Migration::Off,
            tls: None,
        };
        let path = r#"/srv/50%i "a" $b\"#;
        let plan = Plan {
            directory: path.into(),
            options: vec![],
            state_dir: "/".into(),
            key_file: Some("/keys/db".into()),
            target,
        };
        let nodes = ["nbd-replica@a.service".to_owned()];
        let unit = text(&plan, Path::new("/plan"), Path::new("/bin/true"), &nodes);
        let units = tempfile::tempdir().unwrap();
        let own = format!("{}.service", name(&plan.directory));
        let files = [own.as_str(), "up.target"].map(|name| units.path().join(name));
        std::fs::write(&files[0], unit).unwrap();
        std::fs::write(&files[1], format!("[Unit]\nWants={own}\n")).unwrap();
        let mut verify = Command::new("systemd-analyze");
        // At this level, it prints the units as it has understood them.
        verify.env("SYSTEMD_LOG_LEVEL", "debug").arg("verify").args(files);
        let output = verify.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let dump = String::from_utf8_lossy(&output.stdout);
        for line in [
            format!("RequiresMountsFor: {path} ").as_str(),
            "RequiresMountsFor: /keys/db ",
            "TimeoutStartSec: infinity",
            "After: network-online.target",
            "After: nbd-replica@a.service",
            "After: nbd-mount-srv.service",
            "WantedBy: up.target",
        ] {
            assert!(dump.contains(line), "no {line} in {dump}");
        }
        assert!(!dump.contains("Before: up.target"), "{dump}");
    }
}
