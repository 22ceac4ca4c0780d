//! Describes and kills a hung process and its descendants.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};

/// Kills `root` and its descendants. Returns their command lines, and what each thread waited for.
pub(super) fn kill(root: u32) -> String {
    let tree = tree(root);
    // Describe all processes first, because the end of one process can wake another one.
    let description = tree.iter().map(|pid| describe(*pid)).collect();
    for pid in tree.into_iter().filter_map(|pid| Pid::from_raw(pid.try_into().ok()?)) {
        // The process may have ended meanwhile.
        let _ = kill_process(pid, Signal::KILL);
    }
    description
}

/// Lists `root` and its descendants, each parent before its children.
fn tree(root: u32) -> Vec<u32> {
    let parents: Vec<(u32, u32)> =
        ids("/proc").filter_map(|pid| Some((pid, status(pid, "PPid")?.parse().ok()?))).collect();
    let mut tree = vec![root];
    let mut next = 0;
    while let Some(&current) = tree.get(next) {
        tree.extend(parents.iter().filter(|(_, parent)| *parent == current).map(|(pid, _)| pid));
        next += 1;
    }
    tree
}

fn describe(pid: u32) -> String {
    let command_line = read(pid, "cmdline").replace('\0', " ");
    let mut text = format!("  process {pid}: {}\n", command_line.trim_end());
    for thread in ids(&format!("/proc/{pid}/task")) {
        let [name, state] = ["Name", "State"].map(|key| status(thread, key).unwrap_or_default());
        text += &format!("    thread {name}: {state} in {}\n", read(thread, "wchan"));
    }
    text
}

/// The ids of the processes or threads in a directory of `/proc`.
fn ids(directory: &str) -> impl Iterator<Item = u32> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn status(id: u32, key: &str) -> Option<String> {
    let status = read(id, "status");
    let value = status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
    Some(value.trim().to_owned())
}

/// Reads a file about a process or thread. The text is empty if the process has ended.
fn read(id: u32, file: &str) -> String {
    let bytes = fs::read(format!("/proc/{id}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}
