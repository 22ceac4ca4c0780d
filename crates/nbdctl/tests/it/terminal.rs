//! Runs `nbdctl` in tmux to test the live screen, progress, prompts and colours.

use std::fs;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::require_tools;

use crate::fake::FakeApi;

const DEADLINE: Duration = Duration::from_secs(30);

/// A tmux session with a shell. Killed on drop.
struct Terminal {
    directory: tempfile::TempDir,
}

impl Terminal {
    fn start(fake: &FakeApi, columns: u32, rows: u32) -> Self {
        let terminal = Self { directory: tempfile::TempDir::new().unwrap() };
        let (server, home) = (fake.url(), terminal.directory.path().display().to_string());
        let shell = format!(
            "env -u NO_COLOR -u NBDCTL_TOKEN -u XDG_CONFIG_HOME NBDCTL_SERVER={server} \
             HOME={home} PS1='ready> ' ENV= bash --norc --noprofile"
        );
        let (columns, rows) = (columns.to_string(), rows.to_string());
        let nothing = ["-f", "/dev/null"];
        let size = ["new-session", "-d", "-s", "t", "-x", &columns, "-y", &rows, &shell];
        terminal.tmux(&nothing.iter().chain(&size).copied().collect::<Vec<_>>());
        terminal.wait_prompt();
        terminal
    }

    fn tmux(&self, words: &[&str]) -> String {
        let socket = self.directory.path().join("tmux");
        let output = Command::new("tmux").arg("-S").arg(socket).args(words).output().unwrap();
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn nbdctl(&self, words: &str) {
        self.keys(&format!("{} {words}", env!("CARGO_BIN_EXE_nbdctl")));
        self.key("Enter");
    }

    fn keys(&self, text: &str) {
        self.tmux(&["send-keys", "-t", "t", "-l", text]);
    }

    fn key(&self, name: &str) {
        self.tmux(&["send-keys", "-t", "t", name]);
    }

    fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-t", "t", "-p"])
    }

    fn resize(&self, columns: u32, rows: u32) {
        let (columns, rows) = (columns.to_string(), rows.to_string());
        self.tmux(&["resize-window", "-t", "t", "-x", &columns, "-y", &rows]);
    }

    #[track_caller]
    fn wait_for(&self, what: &str, holds: impl Fn(&str) -> bool) -> String {
        let started_at = Instant::now();
        loop {
            let screen = self.screen();
            if holds(&screen) {
                return screen;
            }
            assert!(started_at.elapsed() < DEADLINE, "waited for {what}:\n{screen}");
            thread::sleep(Duration::from_millis(20));
        }
    }

    #[track_caller]
    fn wait(&self, text: &str) -> String {
        self.wait_for(text, |screen| screen.contains(text))
    }

    /// Waits for an empty prompt. The previous prompt does not count, because its command may still
    /// be running and reading input.
    #[track_caller]
    fn wait_prompt(&self) {
        self.wait_for("the prompt", |screen| {
            let last = screen.lines().rfind(|line| !line.trim().is_empty());
            last.is_some_and(|line| line.trim() == "ready>")
        });
    }

    /// Returns the exit code of the last command, and checks that the terminal echoes again.
    #[track_caller]
    fn code(&self) -> String {
        // The quotes distinguish the typed command from its output.
        self.keys("echo code'='$?; stty -a | grep -o ' -\\?echo ' | tr ' ' '_'");
        self.key("Enter");
        let screen = self.wait_for("the shell", |screen| screen.contains("_echo_"));
        let code = screen.lines().rfind(|line| line.starts_with("code=")).unwrap();
        code["code=".len()..].to_owned()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let socket = self.directory.path().join("tmux");
        let _ = Command::new("tmux").arg("-S").arg(socket).arg("kill-server").output();
    }
}

#[test]
fn top_refreshes_and_restores_the_terminal() {
    require_tools!["tmux"];
    let fake = FakeApi::start();
    let terminal = Terminal::start(&fake, 100, 24);
    terminal.nbdctl("top --interval 100ms");
    terminal.wait("by IOPS");
    let screen = terminal.wait("250us");
    assert!(screen.contains("VOLUME") && screen.contains("nbd-2-1"), "{screen}");
    let position = |screen: &str, name: &str| screen.find(name).unwrap();
    assert!(position(&screen, "vol1") < position(&screen, "quiet"), "{screen}");
    terminal.keys("n");
    let screen = terminal.wait("by name");
    assert!(position(&screen, "quiet") < position(&screen, "vol1"), "{screen}");
    // The screen adapts to a smaller and a larger window.
    terminal.resize(60, 12);
    let fits = |rows: usize, screen: &str| {
        let lines: Vec<&str> = screen.lines().collect();
        lines.len() == rows && lines[rows - 1].starts_with("q quit") && lines[0].contains("top")
    };
    terminal.wait_for("12 rows", |screen| fits(12, screen));
    terminal.resize(120, 40);
    terminal.wait_for("40 rows", |screen| fits(40, screen) && screen.contains("p pause"));
    terminal.keys("q");
    terminal.wait_prompt();
    assert_eq!(terminal.code(), "0");
    assert!(!terminal.screen().contains("by name"), "the original screen is restored");
}

#[test]
fn top_restores_the_terminal_on_every_exit() {
    require_tools!["tmux"];
    let fake = FakeApi::start();
    let terminal = Terminal::start(&fake, 100, 24);
    terminal.nbdctl("top");
    terminal.wait("by IOPS");
    terminal.key("C-c");
    terminal.wait_prompt();
    assert_eq!(terminal.code(), "0");
    terminal.keys("clear");
    terminal.key("Enter");
    // Exit on a signal. A subshell saves its pid and then executes `nbdctl`.
    terminal.keys(&format!("(echo $BASHPID > ~/pid; exec {} top)", env!("CARGO_BIN_EXE_nbdctl")));
    terminal.key("Enter");
    terminal.wait("by IOPS");
    let pid = fs::read_to_string(terminal.directory.path().join("pid")).unwrap();
    send_signal(pid.trim().parse().unwrap(), Signal::TERM);
    terminal.wait_prompt();
    assert_eq!(terminal.code(), "143");
    terminal.keys("clear");
    terminal.key("Enter");
    // Suspend and resume.
    terminal.nbdctl("top");
    terminal.wait("by IOPS");
    terminal.key("C-z");
    terminal.wait("Stopped");
    terminal.keys("fg");
    terminal.key("Enter");
    terminal.wait("by IOPS");
    terminal.keys("q");
    terminal.wait_prompt();
    assert_eq!(terminal.code(), "0");
}

#[test]
fn top_survives_api_errors() {
    require_tools!["tmux"];
    let fake = FakeApi::start();
    let terminal = Terminal::start(&fake, 100, 24);
    terminal.nbdctl("top --interval 100ms");
    terminal.wait("250us");
    fake.script(
        "GET /activity",
        503,
        &[],
        &crate::fake::problem("unavailable", 503, "no majority"),
    );
    let screen = terminal.wait("error: no majority");
    assert!(screen.contains("vol1"), "the last data stays visible: {screen}");
    terminal.keys("q");
    terminal.wait_prompt();
}

#[test]
fn a_backup_asks_before_it_takes_a_subcommand_for_its_directory() {
    require_tools!["tmux"];
    let fake = FakeApi::start();
    let terminal = Terminal::start(&fake, 120, 24);
    terminal.keys("cd; ");
    terminal.nbdctl(&format!("backup list --nbd=127.0.0.1:{}", nbd_testkit::free_port()));
    terminal.wait("into the new directory ./list? [y/N]");
    terminal.key("Enter");
    terminal.wait("error: cancelled");
    assert!(!terminal.directory.path().join("list").exists());
}

#[test]
fn a_backup_asks_before_it_writes_unencrypted_images() {
    require_tools!["tmux"];
    let fake = FakeApi::start();
    let terminal = Terminal::start(&fake, 120, 24);
    terminal.keys("cd; ");
    terminal.nbdctl(&format!("backup typo --nbd=127.0.0.1:{}", nbd_testkit::free_port()));
    terminal.wait("Write unencrypted images there? [y/N]");
    terminal.key("Enter");
    terminal.wait("add --images");
    assert!(!terminal.directory.path().join("typo").exists());
}

#[test]
fn deleting_asks_first() {
    require_tools!["tmux"];
    let fake = FakeApi::start();
    let terminal = Terminal::start(&fake, 100, 24);
    terminal.nbdctl("volume rm vol1");
    terminal.wait("Delete vol1 and all its data? [y/N]");
    terminal.key("Enter");
    terminal.wait("error: cancelled; nothing was changed");
    assert_eq!(terminal.code(), "1");
    assert!(fake.has("vol1"));
    terminal.nbdctl("volume rm vol1");
    terminal.wait_for("the question again", |screen| screen.matches("[y/N]").count() == 2);
    terminal.keys("y");
    terminal.key("Enter");
    terminal.wait("vol1 deleted");
    assert!(!fake.has("vol1"));
    terminal.nbdctl("volume rm db/main --force --yes");
    terminal.wait("db/main deleted");
}

#[test]
fn progress_is_one_line_and_colours_are_for_terminals_that_want_them() {
    require_tools!["tmux"];
    let fake = FakeApi::start();
    let terminal = Terminal::start(&fake, 120, 24);
    terminal.nbdctl("node drain nbd-1-1 --wait");
    let screen = terminal.wait("drain-nbd-1-1 done: all is there");
    assert_eq!(screen.matches("[####").count(), 1, "{screen}");
    terminal.nbdctl("shard list");
    terminal.wait("nbd-2-3 does not answer");
    let colours = || terminal.tmux(&["capture-pane", "-t", "t", "-p", "-e"]);
    assert!(colours().contains("\x1b[33mdegraded"), "{}", colours());
    terminal.keys("clear; export NO_COLOR=1");
    terminal.key("Enter");
    terminal.wait_for("an empty screen", |screen| !screen.contains("does not answer"));
    terminal.nbdctl("shard list");
    terminal.wait("nbd-2-3 does not answer");
    assert!(!colours().contains("\x1b[33mdegraded"), "{}", colours());
}

#[test]
fn an_image_is_not_written_to_a_terminal() {
    require_tools!["tmux"];
    let fake = FakeApi::start();
    let terminal = Terminal::start(&fake, 200, 24);
    terminal.nbdctl(&format!("export vol1 - --nbd 127.0.0.1:{}", nbd_testkit::free_port()));
    terminal.wait("cannot write an image to a terminal");
    terminal.wait_prompt();
    assert_eq!(terminal.code(), "64");
}
