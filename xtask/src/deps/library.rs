//! Keeps the command line out of `nbd-copy`, so that a service can call it.
//!
//! Its dependencies link clap and handle signals, and the standard library can print. So only
//! direct dependencies count, and the sources are searched too.

use std::fs;
use std::path::Path;

use anyhow::Context as _;

use super::graph::Graph;
use crate::tidy::rust_files;

const MEMBER: &str = "nbd-copy";

const REASON: &str = "flags, signals, output and exit codes belong in nbdctl";

const CRATES: [&str; 4] = ["clap", "clap_complete", "console", "indicatif"];

/// Parts of the code that reads arguments, waits for signals, uses a standard stream, or exits.
const WORDS: [&str; 12] = [
    "env::args",
    "signal::",
    "shutdown::",
    "stdin()",
    "stdout()",
    "::stderr",
    "stderr::",
    "print!",
    "println!",
    "ExitCode",
    "::exit",
    "exit::",
];

pub(super) fn broken_by_dependencies(graph: &Graph) -> Vec<String> {
    let found = graph.direct(MEMBER).filter(|(name, _)| CRATES.contains(name));
    found.map(|(name, _)| format!("{MEMBER} depends on {name}: {REASON}")).collect()
}

pub(super) fn broken_by_sources(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut broken = Vec::new();
    for path in rust_files(&root.join("crates").join(MEMBER).join("src"))? {
        let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let path = path.strip_prefix(root).unwrap_or(&path).display();
        broken.extend(words_in(&text).map(|word| format!("{path} uses `{word}`: {REASON}")));
    }
    Ok(broken)
}

fn words_in(text: &str) -> impl Iterator<Item = &'static str> {
    WORDS.into_iter().filter(|word| text.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_streams_and_signals_of_the_own_process_count() {
        for line in [
            "eprintln!(\"x\");",
            "writeln!(std::io::stderr(), \"x\")",
            "tokio::io::stdout()",
            "use nbd_service::{HostPort, stderr}; stderr::print_line(x);",
            "tokio::signal::ctrl_c()",
            "shutdown::wait_for_signal()",
            "use nbd_service::exit::USAGE;",
            "std::process::exit(1)",
        ] {
            assert_ne!(words_in(line).count(), 0, "{line}");
        }
        let child = "command.stdout(Stdio::null()); kill_process(pid, Signal::TERM); read_stderr()";
        assert_eq!(words_in(child).count(), 0);
    }
}
