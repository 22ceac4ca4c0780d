//! Signals and resource usage of other processes, by process id.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, kill_process};

pub use rustix::process::Signal;

/// Sends `signal` to the process `pid`.
///
/// # Panics
/// If the process does not exist, or permission is denied.
pub fn send_signal(pid: u32, signal: Signal) {
    let id = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let id = id.unwrap_or_else(|| panic!("{pid} is not a process id"));
    kill_process(id, signal).unwrap_or_else(|e| panic!("send {signal:?} to {pid}: {e}"));
}

/// Sends SIGSTOP to the process `pid`, and waits until all its threads have stopped. The signal
/// reaches the threads one by one, so some keep running briefly.
///
/// # Panics
/// If the process does not exist, permission is denied, or the process does not stop in time.
pub fn stop(pid: u32) {
    send_signal(pid, Signal::STOP);
    let sent = Instant::now();
    while !is_stopped(pid) {
        assert!(sent.elapsed() < STOP_MAX, "{pid} does not stop");
        thread::sleep(Duration::from_millis(1));
    }
}

/// Timeout for SIGSTOP to take effect. A thread in disk I/O stops only after the I/O completes.
const STOP_MAX: Duration = Duration::from_secs(60);

/// Whether all threads of the process `pid` are stopped.
fn is_stopped(pid: u32) -> bool {
    let path = format!("/proc/{pid}/task");
    let tasks = fs::read_dir(&path).unwrap_or_else(|e| panic!("read {path}: {e}"));
    // A thread may end meanwhile.
    let stats =
        tasks.flatten().filter_map(|task| fs::read_to_string(task.path().join("stat")).ok());
    stats.map(|stat| parse_state(&stat)).all(|state| state == Some('T'))
}

/// Parses the `state` field, which follows the parenthesised program name.
fn parse_state(stat: &str) -> Option<char> {
    stat.rsplit_once(')')?.1.trim_start().chars().next()
}

/// Current resident set size of the process `pid`, in bytes.
///
/// # Panics
/// If there is no such process.
pub fn rss_bytes(pid: u32) -> u64 {
    status_kib(pid, "VmRSS") * 1024
}

/// Peak resident set size of the process `pid`, in bytes.
///
/// # Panics
/// If there is no such process.
pub fn rss_peak_bytes(pid: u32) -> u64 {
    status_kib(pid, "VmHWM") * 1024
}

/// CPU time that the process `pid` has used so far, in user and kernel mode.
///
/// # Panics
/// If there is no such process.
pub fn cpu_time(pid: u32) -> Duration {
    let path = format!("/proc/{pid}/stat");
    let stat = fs::read_to_string(&path).unwrap_or_else(|e| panic!("read {path}: {e}"));
    let ticks = parse_cpu_ticks(&stat).unwrap_or_else(|| panic!("{path} is {stat:?}"));
    Duration::from_millis(ticks * MILLIS_PER_TICK)
}

/// The kernel reports CPU time in hundredths of a second on all architectures.
const MILLIS_PER_TICK: u64 = 10;

/// Adds `utime` and `stime`, fields 14 and 15. Field 2 is the parenthesised program name, which may
/// contain any character.
fn parse_cpu_ticks(stat: &str) -> Option<u64> {
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let field = |index: usize| fields.get(index)?.parse::<u64>().ok();
    Some(field(11)? + field(12)?)
}

fn status_kib(pid: u32, key: &str) -> u64 {
    let path = format!("/proc/{pid}/status");
    let status = fs::read_to_string(&path).unwrap_or_else(|e| panic!("read {path}: {e}"));
    parse_kib(&status, key).unwrap_or_else(|| panic!("{path} has no {key}"))
}

/// The number in a line such as `VmRSS:    1234 kB`.
fn parse_kib(status: &str, key: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

/// Kills a process group if this process dies first. After a timeout, the test runner kills only
/// the group of the test itself.
#[derive(Debug)]
pub struct GroupGuard(Child);

impl GroupGuard {
    /// Guards the group that `leader` leads, until the guard is dropped.
    pub fn new(leader: &Child) -> Self {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("read -r _; kill -s KILL -- -{}", leader.id()));
        Self(shell.stdin(Stdio::piped()).process_group(0).spawn().expect("start sh"))
    }
}

impl Drop for GroupGuard {
    fn drop(&mut self) {
        // Errors are ignored because the shell may have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn own_memory_use_is_reported() {
        let pid = std::process::id();
        assert!(rss_bytes(pid) > 0);
        assert!(rss_peak_bytes(pid) >= rss_bytes(pid) / 2);
        assert_eq!(parse_kib("VmHWM:\t  12 kB\nVmRSS:\t  7 kB\n", "VmRSS"), Some(7));
        assert_eq!(parse_kib("VmRSSx: 7 kB", "VmRSS"), None);
    }

    // Goal: a process does no more work once `stop` has returned.
    // Method: the process appends to a file, whose size must not change while it is stopped.
    #[test]
    fn a_stopped_process_does_nothing_more() {
        let directory = tempfile::tempdir().unwrap();
        let count = directory.path().join("count");
        let counting = "while :; do echo >> count; done";
        let mut shell = Command::new("/bin/sh");
        let mut child = shell.args(["-c", counting]).current_dir(&directory).spawn().unwrap();
        let len = || fs::metadata(&count).map_or(0, |count| count.len());
        for _ in 0..20 {
            let before = len();
            while len() == before {
                thread::sleep(Duration::from_millis(1));
            }
            stop(child.id());
            let stopped = len();
            thread::sleep(Duration::from_millis(5));
            assert_eq!(len(), stopped);
            send_signal(child.id(), Signal::CONT);
        }
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn own_cpu_time_grows() {
        let stat = "12 (a) b) S 1 2 3 4 5 6 7 8 9 10 30 12 13 14 15";
        assert_eq!(parse_cpu_ticks(stat), Some(42));
        let pid = std::process::id();
        let before = cpu_time(pid);
        while cpu_time(pid) == before {
            std::hint::spin_loop();
        }
    }

    #[test]
    fn a_group_is_killed_when_its_guard_loses_the_test() {
        let mut leader = Command::new("sleep").arg("60").process_group(0).spawn().unwrap();
        let mut guard = GroupGuard::new(&leader);
        // The death of a test closes this pipe.
        drop(guard.0.stdin.take());
        assert_eq!(leader.wait().unwrap().code(), None);
    }
}
