//! Switches the terminal to raw mode and the alternate screen. Restores the terminal on exit, on a
//! panic, on a signal, and while the program is suspended.

use std::io::{self, Read as _, Write as _};
use std::panic;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use rustix::process::{Signal, getpid, kill_process};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};

use super::sample::Sample;
use super::view::{Key, View};
use crate::failure::{FAILED, Failure};
use crate::output::terminal;

/// Capacity of the event queue. Exceeds what a user types between two polls.
const EVENTS_MAX: usize = 64;

/// Enters the alternate screen, hides the cursor and disables line wrapping. `LEAVE` undoes this.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

/// An input to the main loop.
#[derive(Debug)]
pub(super) enum ScreenEvent {
    Key(Key),
    Resized,
    /// A termination signal with this number arrived.
    Signal(u8),
    /// The result of fetching a sample.
    Sampled(Box<Result<(Sample, Vec<u32>), Failure>>),
}

/// The terminal in raw mode. Restored on drop.
#[derive(Debug)]
pub(super) struct Screen {
    old: SavedTerminal,
    events: Receiver<ScreenEvent>,
    sender: SyncSender<ScreenEvent>,
    colours: bool,
}

/// The original terminal settings, or `None` once they are restored.
#[derive(Debug, Clone)]
struct SavedTerminal(Arc<Mutex<Option<Termios>>>);

impl SavedTerminal {
    /// Restores the terminal. Idempotent.
    fn restore(&self) -> io::Result<()> {
        let old = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(old) = old else { return Ok(()) };
        let mut stdout = io::stdout();
        let left = stdout.write_all(LEAVE.as_bytes()).and_then(|()| stdout.flush());
        tcsetattr(io::stdin(), OptionalActions::Drain, &old)?;
        left
    }
}

impl Screen {
    /// # Errors
    /// The terminal cannot be set up.
    pub(super) fn take() -> Result<Self, Failure> {
        let (sender, events) = mpsc::sync_channel(EVENTS_MAX);
        let old = SavedTerminal(Arc::new(Mutex::new(None)));
        let screen = Self { old, events, sender, colours: terminal::shows_colours() };
        // Handle signals first, so that no signal can leave the terminal in raw mode.
        watch_signals(screen.sender.clone())?;
        let (old, hook) = (screen.old.clone(), panic::take_hook());
        panic::set_hook(Box::new(move |info| {
            // Leave the alternate screen, so that the panic message stays visible.
            let _ = old.restore();
            hook(info);
        }));
        screen.enter()?;
        let keys = screen.sender.clone();
        thread::Builder::new().name("keys".to_owned()).spawn(move || read_keys(&keys))?;
        Ok(screen)
    }

    fn enter(&self) -> Result<(), Failure> {
        let old = tcgetattr(io::stdin()).map_err(|error| no_terminal(error.into()))?;
        let mut raw = old.clone();
        raw.make_raw();
        *self.old.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(old);
        tcsetattr(io::stdin(), OptionalActions::Flush, &raw)
            .map_err(|error| no_terminal(error.into()))?;
        let mut stdout = io::stdout();
        stdout.write_all(ENTER.as_bytes())?;
        Ok(stdout.flush()?)
    }

    /// A sender for events from other threads.
    pub(super) fn events(&self) -> SyncSender<ScreenEvent> {
        self.sender.clone()
    }

    pub(super) fn next(&self, wait: Duration) -> Result<ScreenEvent, RecvTimeoutError> {
        self.events.recv_timeout(wait)
    }

    /// Overwrites the screen in one write. Clearing it first would flicker.
    ///
    /// # Errors
    /// The write fails, or a panicking thread has restored the terminal.
    pub(super) fn draw(&self, view: &mut View) -> Result<(), Failure> {
        if self.old.0.lock().unwrap_or_else(PoisonError::into_inner).is_none() {
            return Err(Failure::silent(FAILED));
        }
        let mut stdout = io::stdout();
        let (width, height) = terminal::size(&stdout);
        let lines = view.lines(width, height, self.colours);
        let mut text = "\x1b[H".to_owned();
        for (number, line) in lines.iter().enumerate() {
            let before = if number == 0 { "" } else { "\r\n" };
            text += &format!("{before}{line}\x1b[K");
        }
        text += "\x1b[J";
        stdout.write_all(text.as_bytes())?;
        Ok(stdout.flush()?)
    }

    /// Suspends the process, like Ctrl-Z outside raw mode, until the shell resumes it.
    pub(super) fn suspend(&self) -> Result<(), Failure> {
        self.old.restore()?;
        kill_process(getpid(), Signal::TSTP).map_err(|error| no_terminal(error.into()))?;
        self.enter()
    }

    pub(super) fn restore(self) -> Result<(), Failure> {
        Ok(self.old.restore()?)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // There is no way to report an error here.
        let _ = self.old.restore();
    }
}

fn no_terminal(error: io::Error) -> Failure {
    Failure::new(FAILED, format!("cannot use the terminal: {error}"))
}

/// Starts a thread that forwards signals as events.
fn watch_signals(events: SyncSender<ScreenEvent>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let entered = runtime.enter();
    let mut resized = signal(SignalKind::window_change())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    drop(entered);
    let watch = async move {
        loop {
            let event = tokio::select! {
                _ = resized.recv() => ScreenEvent::Resized,
                _ = interrupt.recv() => ScreenEvent::Signal(2),
                _ = terminate.recv() => ScreenEvent::Signal(15),
                _ = hangup.recv() => ScreenEvent::Signal(1),
            };
            if events.send(event).is_err() {
                return;
            }
        }
    };
    thread::Builder::new().name("signals".to_owned()).spawn(move || runtime.block_on(watch))?;
    Ok(())
}

/// Forwards key presses as events, until the terminal is closed.
fn read_keys(events: &SyncSender<ScreenEvent>) {
    let (mut stdin, mut bytes) = (io::stdin().lock(), [0; 64]);
    loop {
        match stdin.read(&mut bytes) {
            // Treat a closed terminal as SIGHUP.
            Ok(0) => {
                let _ = events.send(ScreenEvent::Signal(1));
                return;
            }
            Ok(count) => {
                for key in keys(&bytes[..count]) {
                    if events.send(ScreenEvent::Key(key)).is_err() {
                        return;
                    }
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => {
                let _ = events.send(ScreenEvent::Signal(1));
                return;
            }
        }
    }
}

/// Decodes key presses, and ignores unknown keys.
fn keys(mut bytes: &[u8]) -> Vec<Key> {
    const SEQUENCES: [(&[u8], Key); 12] = [
        (b"\x1b[A", Key::Up),
        (b"\x1bOA", Key::Up),
        (b"\x1b[B", Key::Down),
        (b"\x1bOB", Key::Down),
        (b"\x1b[5~", Key::PageUp),
        (b"\x1b[6~", Key::PageDown),
        (b"\x1b[H", Key::Home),
        (b"\x1bOH", Key::Home),
        (b"\x1b[1~", Key::Home),
        (b"\x1b[F", Key::End),
        (b"\x1bOF", Key::End),
        (b"\x1b[4~", Key::End),
    ];
    let mut keys = Vec::new();
    while let [first, rest @ ..] = bytes {
        if let Some((sequence, key)) = SEQUENCES.iter().find(|(s, _)| bytes.starts_with(s)) {
            keys.push(*key);
            bytes = &bytes[sequence.len()..];
            continue;
        }
        bytes = match first {
            3 => {
                keys.push(Key::CtrlC);
                rest
            }
            26 => {
                keys.push(Key::CtrlZ);
                rest
            }
            // Skip an unknown escape sequence entirely, so that its letters are not read as keys.
            0x1b => {
                let body = rest.strip_prefix(b"[").or_else(|| rest.strip_prefix(b"O"));
                body.map_or(rest, |body| {
                    let end = body.iter().position(|byte| (0x40..=0x7e).contains(byte));
                    end.map_or(&[][..], |end| &body[end + 1..])
                })
            }
            byte if byte.is_ascii_graphic() => {
                keys.push(Key::Char(char::from(*byte)));
                rest
            }
            _ => rest,
        };
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_become_keys() {
        let typed = keys(b"q\x1b[A\x1b[6~\x1bOB\x03\x1a+");
        let expected = [
            Key::Char('q'),
            Key::Up,
            Key::PageDown,
            Key::Down,
            Key::CtrlC,
            Key::CtrlZ,
            Key::Char('+'),
        ];
        assert_eq!(typed, expected);
    }

    #[test]
    fn unknown_keys_are_ignored() {
        assert_eq!(keys(b"\x1b[15~\x1b[1;5q\x1bOPn\xc3\xa4\x1b"), [Key::Char('n')]);
        assert_eq!(keys(b"\x1b[12"), []);
    }
}
