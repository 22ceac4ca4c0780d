//! A proxy for a control API. It holds one chosen message, and so pauses a command at that step.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use nbd_testkit::wait_until;

/// Is in the first line of each request.
pub(crate) const REQUEST: &str = " /api/v1/";

/// Is in the first line of each response.
pub(crate) const RESPONSE: &str = "HTTP/1.1 ";

/// Selects the requests that change something. `|` separates alternatives.
pub(crate) const CHANGE: &str = "POST /|PATCH /|DELETE /";

pub(crate) struct Gate {
    pub(crate) port: u16,
    trap: Arc<Mutex<Option<Trap>>>,
    hides_fills: Arc<AtomicBool>,
}

/// A command whose message waits in the gate.
pub(crate) struct Paused {
    child: Child,
    release: mpsc::Sender<()>,
}

struct Trap {
    text: &'static str,
    skip: usize,
    holds_reply: bool,
    released: mpsc::Receiver<()>,
}

impl Gate {
    pub(crate) fn new(api: (&'static str, u16)) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let gate = Self { port, trap: Arc::default(), hides_fills: Arc::default() };
        let (trap, hides_fills) = (Arc::clone(&gate.trap), Arc::clone(&gate.hides_fills));
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(api) else { continue };
                let back = (server.try_clone().unwrap(), client.try_clone().unwrap());
                for (from, to) in [(client, server), back] {
                    let (trap, hides_fills) = (Arc::clone(&trap), Arc::clone(&hides_fills));
                    thread::spawn(move || {
                        let _ = forward(&from, &to, &trap, &hides_fills);
                        to.shutdown(Shutdown::Both)
                    });
                }
            }
        });
        gate
    }

    /// Makes the control API look like that of an earlier release, which has no route for fills.
    pub(crate) fn hide_fills(&self, hides: bool) {
        self.hides_fills.store(hides, Ordering::SeqCst);
    }

    /// Runs `command` up to a message with `text` in its first line, after `skip` such messages.
    /// Returns `None` if the command succeeds before that.
    #[track_caller]
    pub(crate) fn pause(
        &self,
        command: &mut Command,
        text: &'static str,
        skip: usize,
    ) -> Option<Paused> {
        self.run_until(command, text, skip, false)
    }

    /// Like [`Self::pause`], but holds the response to the first request with `text`.
    #[track_caller]
    pub(crate) fn pause_reply(&self, command: &mut Command, text: &'static str) -> Option<Paused> {
        self.run_until(command, text, 0, true)
    }

    #[track_caller]
    fn run_until(
        &self,
        command: &mut Command,
        text: &'static str,
        skip: usize,
        holds_reply: bool,
    ) -> Option<Paused> {
        let (release, released) = mpsc::channel();
        *self.trap.lock().unwrap() = Some(Trap { text, skip, holds_reply, released });
        let mut child = command.spawn().unwrap();
        wait_until("the step", || {
            self.trap.lock().unwrap().is_none() || child.try_wait().unwrap().is_some()
        });
        let paused = Paused { child, release };
        if self.trap.lock().unwrap().take().is_none() {
            return Some(paused);
        }
        let (code, errors) = paused.finish();
        assert_eq!(code, 0, "{errors}");
        None
    }
}

impl Paused {
    /// Delivers the message, and returns the command's exit code and standard error.
    pub(crate) fn finish(self) -> (i32, String) {
        let _ = self.release.send(());
        result_of(self.child)
    }

    /// Delivers the message, and lets the command run on.
    pub(crate) fn proceed(&self) {
        self.release.send(()).unwrap();
    }

    /// Like [`Self::finish`], but breaks the connection instead of delivering the message.
    pub(crate) fn lose(self) -> (i32, String) {
        drop(self.release);
        result_of(self.child)
    }

    /// Kills the command, and drops the message.
    pub(crate) fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

fn result_of(child: Child) -> (i32, String) {
    let output = child.wait_with_output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn forward(
    mut from: &TcpStream,
    mut to: &TcpStream,
    trap: &Mutex<Option<Trap>>,
    hides_fills: &AtomicBool,
) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = vec![0; 1 << 16];
    while let count @ 1.. = from.read(&mut buffer)? {
        let text = String::from_utf8_lossy(&buffer[..count]);
        let line = text.lines().next().unwrap_or_default();
        let sprung = trap.lock().unwrap().take_if(|trap| {
            let (matches, skip) = (trap.text.split('|').any(|it| line.contains(it)), trap.skip);
            trap.skip = skip.saturating_sub(matches.into());
            if matches && std::mem::take(&mut trap.holds_reply) {
                trap.text = RESPONSE;
                return false;
            }
            matches && skip == 0
        });
        if sprung.is_some_and(|trap| trap.released.recv().is_err()) {
            break;
        }
        if let Some(at) = line.find("/fill HTTP/1.1").filter(|_| hides_fills.load(Ordering::SeqCst))
        {
            buffer[at..at + 5].copy_from_slice(b"/gone");
        }
        to.write_all(&buffer[..count])?;
    }
    Ok(())
}
