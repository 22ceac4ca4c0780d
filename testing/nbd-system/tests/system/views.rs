//! What `nbdctl` and the console tell an operator about a cluster.

mod balancers;
mod copies;
mod events;
mod health;
mod undo;
mod volumes;

use nbd_testkit::{Cluster, ServerProcess, nbdctl};

use crate::control::api::{control, wait_for};

/// Looks at a cluster through its own control API.
pub(crate) struct Operator(pub(crate) ServerProcess);

impl Operator {
    pub(crate) fn of(cluster: &Cluster) -> Self {
        let control = control(cluster);
        wait_for(&control, "cluster/upgrade", |it| it["level"] == it["target_level"]);
        wait_for(&control, "cluster/health", |it| it["status"] == "ok");
        Self(control)
    }

    /// Runs `nbdctl`, checks its exit code, and returns its output and then its standard error.
    #[track_caller]
    pub(crate) fn run(&self, words: &str, code: i32) -> String {
        let (found, text) = self.try_run(words);
        assert_eq!(found, Some(code), "{words}: {text}");
        text
    }

    /// Like [`Self::run`], but returns the exit code.
    pub(crate) fn try_run(&self, words: &str) -> (Option<i32>, String) {
        let (host, port) = self.0.http_address();
        let server = format!("--server=http://{host}:{port}");
        let output = nbdctl().args(words.split(' ')).arg(server).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.code(), text)
    }

    /// The HTML of a page below `/console`.
    pub(crate) fn page(&self, path: &str) -> String {
        self.0.get(&format!("/console{path}")).body
    }

    /// Waits until exactly these kinds of warnings contain `subject`.
    #[track_caller]
    pub(crate) fn wait_for_warnings(&self, subject: &str, kinds: &[&str]) {
        wait_for(&self.0, "cluster/health", |health| {
            let all = health["warnings"].as_array().unwrap().iter();
            let all = all.map(|warning| warning["kind"].as_str().unwrap());
            all.filter(|kind| kind.contains(subject)).eq(kinds.iter().copied())
        });
    }
}

/// Asserts that `text` contains all `parts`, whatever the white space between its words.
#[track_caller]
pub(crate) fn assert_shows(text: &str, parts: &[&str]) {
    let words = Vec::from_iter(text.split_whitespace()).join(" ");
    for part in parts {
        assert!(words.contains(part), "{part:?} is not in {text}");
    }
}
