//! How the build script finds the commit for `--version`.

#[path = "../../build/git.rs"]
mod git;

use std::path::Path;
use std::process::Command;

fn run_git(directory: &Path, arguments: &[&str]) -> String {
    let mut git = Command::new("git");
    git.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    git.current_dir(directory).args(["-c", "user.name=test", "-c", "user.email=test@localhost"]);
    let output = git.args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[test]
fn the_commit_is_found_in_every_form_of_checkout() {
    nbd_testkit::require_tools!["git"];
    let directory = tempfile::tempdir().unwrap();
    let (root, worktree) = (directory.path(), directory.path().join("worktree"));
    let check = |checkout: &Path| {
        let head = git::head(checkout).unwrap();
        assert_eq!(head.commit, run_git(checkout, &["rev-parse", "--short=12", "HEAD"]));
        // cargo runs the script at every build if a watched path is missing.
        assert!(head.sources.iter().all(|path| path.exists()), "{head:?}");
    };
    assert!(git::head(root).is_none(), "there is no checkout");
    run_git(root, &["init", "--initial-branch=topic/one"]);
    assert!(git::head(root).is_none(), "there is no commit");
    for step in [
        &["commit", "--allow-empty", "--message=first"][..],
        &["pack-refs", "--all"],
        &["commit", "--allow-empty", "--message=second"],
        &["checkout", "--detach", "HEAD~"],
    ] {
        run_git(root, step);
        check(root);
    }
    run_git(root, &["worktree", "add", "worktree", "topic/one"]);
    check(&worktree);
}
