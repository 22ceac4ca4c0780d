//! Runs all commands of a page in one shell, as a new user does.
//!
//! The shell has its own network and processes. A page can thus use the default ports, and leaves
//! nothing running.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;

use super::page::{Block, Page};
use super::{PATH, WAIT_MAX, checkout, package, succeeds};
use crate::subprocess;

const NAMESPACES: &str = "--map-root-user --net --pid --mount-proc --kill-child";

/// The program is built already, and the tests are running, so a function stands in for cargo.
/// `cargo run` keeps its terminal, and the user continues once the cluster is up.
const PRELUDE: &str = r#"
ip link set lo up
cargo() {
    case "$*" in
    "run --release --bin nbdctl -- "*)
        target/release/nbdctl "${@:6}" > terminal &
        until grep -qs 'Cinderblock is up' terminal; do kill -0 $!; sleep 0.1; done ;;
    "xtask test") ;;
    *) echo "the test does not know: cargo $*" >&2; return 1 ;;
    esac
}
"#;

/// Separates the output of two blocks.
const END_OF_BLOCK: &str = "=== end of a block";

/// Where a page expects `nbdctl`.
#[derive(Debug, Clone, Copy)]
pub enum Setting {
    /// In `target/release`. The blocks of text are drawings.
    Checkout,
    /// In the search path. Each block of text is the output of the commands before it.
    Installed,
}

/// Whether this user may create the namespaces.
pub fn can_run() -> bool {
    succeeds(&format!("unshare {NAMESPACES} ip link set lo up"))
}

/// Follows the page at this path of the checkout, with `program` as `nbdctl`.
///
/// # Errors
/// If a command fails, or its output differs from the page in more than numbers and spacing.
pub fn follow(page: &str, setting: Setting, program: &Path) -> anyhow::Result<()> {
    let sections = Page::read(&checkout().join(page)).map_err(anyhow::Error::msg)?.sections;
    let mut script = PRELUDE.to_owned();
    let mut shown: Vec<Option<String>> = Vec::new();
    for block in sections.into_iter().flat_map(|section| section.blocks) {
        match (block, setting, shown.last_mut()) {
            (Block::Script(commands), ..) => {
                ensure!(!commands.contains("&&"), "{page}: `&&` hides a failure in {commands}");
                script += &format!("{commands}echo '{END_OF_BLOCK}'\n");
                shown.push(None);
            }
            (Block::Text(_), Setting::Checkout, _) => {}
            (Block::Text(text), Setting::Installed, Some(last @ None)) => *last = Some(text),
            (block, ..) => anyhow::bail!("{page}: the test cannot check {block:?}"),
        }
    }
    ensure!(!shown.is_empty(), "{page} has no commands");
    let output = run(&script, setting, program)?;
    for (shown, printed) in shown.iter().zip(output.split(END_OF_BLOCK)) {
        let Some(shown) = shown else { continue };
        ensure!(words(shown) == words(printed), "{page} shows\n{shown}instead of\n{printed}");
    }
    Ok(())
}

fn run(script: &str, setting: Setting, program: &Path) -> anyhow::Result<String> {
    let home = tempfile::tempdir()?;
    let home = home.path();
    let directory = home.join(match setting {
        Setting::Checkout => "target/release",
        Setting::Installed => "bin",
    });
    package::create_directory(&directory);
    symlink(program, directory.join("nbdctl"))?;
    let mut shell = Command::new("unshare");
    shell
        .args(NAMESPACES.split(' '))
        .args(["bash", "--norc", "-e", "-o", "pipefail", "-c", script]);
    shell.env_clear().env("HOME", home).env("PATH", format!("{}/bin:{PATH}", home.display()));
    // Small log segments spare the disk.
    shell.env("NBD_LOG_SEGMENT_BYTES", "4MiB").current_dir(home);
    subprocess::output(&mut shell, WAIT_MAX)
}

/// Drops the digits, because process ids and times differ in each run.
fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(|word| word.replace(char::is_numeric, "")).collect()
}
