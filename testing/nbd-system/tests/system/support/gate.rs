//! A proxy for a control API. It holds one chosen message, and so pauses a command at that step.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, Command};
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
}

/// A command whose message waits in the gate.
pub(crate) struct Paused {
    child: Child,
    release: mpsc::Sender<()>,
}

struct Trap {
    text: &'static str,
    skip: usize,
    released: mpsc::Receiver<()>,
}

impl Gate {
    pub(crate) fn new(api: (&'static str, u16)) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let gate = Self { port: listener.local_addr().unwrap().port(), trap: Arc::default() };
        let trap = Arc::clone(&gate.trap);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(api) else { continue };
                let back = (server.try_clone().unwrap(), client.try_clone().unwrap());
                for (from, to) in [(client, server), back] {
                    let trap = Arc::clone(&trap);
                    thread::spawn(move || {
                        let _ = forward(&from, &to, &trap);
                        to.shutdown(Shutdown::Both)
                    });
                }
            }
        });
        gate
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
        let (release, released) = mpsc::channel();
        *self.trap.lock().unwrap() = Some(Trap { text, skip, released });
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

fn forward(mut from: &TcpStream, mut to: &TcpStream, trap: &Mutex<Option<Trap>>) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = vec![0; 1 << 16];
    while let count @ 1.. = from.read(&mut buffer)? {
        let text = String::from_utf8_lossy(&buffer[..count]);
        let line = text.lines().next().unwrap_or_default();
        let sprung = trap.lock().unwrap().take_if(|trap| {
            let (matches, skip) = (trap.text.split('|').any(|it| line.contains(it)), trap.skip);
            trap.skip = skip.saturating_sub(matches.into());
            matches && skip == 0
        });
        if sprung.is_some_and(|trap| trap.released.recv().is_err()) {
            break;
        }
        to.write_all(&buffer[..count])?;
    }
    Ok(())
}
