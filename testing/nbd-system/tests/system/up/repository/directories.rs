//! Repositories in directories: mistaken paths, and the files of other users.

use std::fs::{self, DirBuilder, File, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::fs::{lchown, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::Path;

use nbd_testkit::{noise, tools, without_settings};

use super::{CHUNK, start, tree};
use crate::up::backup::Site;
use crate::up::support::exits;

/// The user and the group of the nightly backups.
const TIMER: u32 = 54321;

/// A cluster with the volumes `a` and `db`, whose repository belongs to [`TIMER`].
fn start_with_owner() -> Option<Site> {
    if !rustix::process::geteuid().is_root() {
        tools::skip(file!(), "needs root");
        return None;
    }
    let site = start(&noise(1, CHUNK));
    site.create("a", CHUNK, &[], &noise(2, CHUNK));
    fs::set_permissions(site.path(""), Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(site.path("home")).unwrap();
    for name in ["home", "prod.key", "r"] {
        give(&site.path(name), TIMER);
    }
    Some(site)
}

fn give(path: &Path, user: u32) {
    tree(path).keys().for_each(|path| lchown(path, Some(user), Some(user)).unwrap());
}

/// Runs `nbdctl` with a strict umask, and returns its messages.
#[track_caller]
fn run_as(user: u32, site: &Site, line: &str, code: i32) -> String {
    let plain = site.copy_through(site.up.nbd, &format!("{line} --key-file=prod.key"));
    let mut command = without_settings("sh");
    // The user may have no access to the directory of the program.
    command.args(["-c", r#"umask 077; exec /proc/self/fd/0 "$@""#, "sh"]).args(plain.get_args());
    command.stdin(File::open(plain.get_program()).unwrap()).current_dir(site.path(""));
    command.envs(plain.get_envs().filter_map(|(name, value)| Some((name, value?))));
    if user != 0 {
        command.env("HOME", site.path("home")).env("XDG_STATE_HOME", site.path("home"));
        command.env_remove("XDG_CONFIG_HOME").uid(user).gid(user);
    }
    exits(&mut command, code).1
}

#[test]
fn the_address_of_another_machine_becomes_no_local_path() {
    let site = start(&noise(1, CHUNK));
    site.report("backup r");
    let before = fs::read_dir(site.path("")).unwrap().count();
    for path in ["nas:/volume1/backups", "me@nas:backups", "minio:9000/bucket", "s3//bucket"] {
        site.repo(&format!("init {path} --key-file new.key"), 64, &format!("write ./{path}"));
        site.repo(&format!("export r db {path}"), 64, "mount the share");
        site.copy(&format!("backup {path}"), 64, &["mount the share"]);
        site.copy(&format!("export db {path}"), 64, &["mount the share"]);
    }
    site.repo("init new --key-file nas:key", 64, "mount the share");
    assert_eq!(fs::read_dir(site.path("")).unwrap().count(), before);

    site.copy("backup 2026-12-18T04:30", 0, &[]);
    let absolute = site.path("").canonicalize().unwrap().join("nas:/r");
    site.repo("init ./nas:/r --key-file prod.key", 0, absolute.to_str().unwrap());
    site.copy("backup nas:/r", 0, &["is a directory on this machine"]);
    site.repo("init nas:/other --key-file prod.key", 64, "mount the share");
}

#[test]
fn a_backup_by_root_leaves_the_repository_to_its_owner() {
    let Some(site) = start_with_owner() else { return };
    run_as(TIMER, &site, "backup r db", 0);
    run_as(0, &site, "backup r --full", 0);
    for (path, about) in tree(&site.path("r")) {
        assert_eq!((about.uid(), about.gid()), (TIMER, TIMER), "{path:?}");
    }
    run_as(TIMER, &site, "backup r --keep daily:1", 0);

    // A link gives the owner no files in a directory of root.
    let packs = site.objects("packs")[0].ancestors().nth(2).unwrap().to_owned();
    fs::rename(&packs, site.path("elsewhere")).unwrap();
    give(&site.path("elsewhere"), 0);
    symlink(site.path("elsewhere"), packs).unwrap();
    run_as(0, &site, "backup r --full", 0);
    assert!(tree(&site.path("elsewhere")).values().all(|about| about.uid() == 0));
}

#[test]
fn a_denied_path_fails_only_its_volume_and_names_its_owner() {
    let Some(site) = start_with_owner() else { return };
    run_as(TIMER, &site, "backup r a", 0);
    let volume = site.objects("backups")[0].ancestors().nth(2).unwrap().to_owned();
    give(&volume, 0);
    let messages = run_as(TIMER, &site, "backup r", 1);
    let name = volume.file_name().unwrap().display();
    assert!(messages.contains(&format!("{name} belongs to the user root")), "{messages}");
    site.assert_newest_backup(&noise(1, CHUNK));

    give(&site.path("r"), 0);
    assert!(run_as(TIMER, &site, "backup r", 5).contains("belongs to the user root"));
}

#[test]
fn the_directories_of_a_file_server_do_no_harm() {
    let Some(site) = start_with_owner() else { return };
    run_as(TIMER, &site, "backup r", 0);
    let close = |path: &Path| DirBuilder::new().mode(0o700).create(path).unwrap();
    for (path, _) in tree(&site.path("r")).iter().filter(|(_, about)| about.is_dir()) {
        for name in [".DAV", "@eaDir", "#recycle", "System Volume Information", "tmp"] {
            close(&path.join(name));
        }
    }
    run_as(TIMER, &site, "backup r --full --keep daily:1", 0);

    close(&site.objects("packs")[0].ancestors().nth(2).unwrap().join("ff"));
    let messages = run_as(TIMER, &site, "backup r --keep daily:1", 1);
    assert!(messages.contains("packs/ff belongs to the user root"), "{messages}");
}
