//! A proxy between `virsh` and a `libvirtd`. It stops a migration exactly between two phases.

use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::mpsc::{Sender, channel};
use std::thread;

use anyhow::Result;

/// How far a migration is. The value is the number of the next call in libvirt's protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The target's qemu has opened the disk. The guest still runs at the source.
    Prepared = 305,
    /// The target has all memory. The guest runs nowhere.
    Copied = 306,
    /// The guest runs at the target. The source's qemu still exists.
    Switched = 307,
}

/// Serves one client. At `phase`, it gives `reached` a sender, and waits until that is dropped.
pub(super) fn spawn(
    listener: UnixListener,
    daemon: PathBuf,
    phase: Phase,
    reached: Sender<Sender<()>>,
) {
    // Each connection ends with an error here. virsh reports those that matter.
    thread::spawn(move || -> Result<()> {
        let (client, daemon) = (listener.accept()?.0, UnixStream::connect(daemon)?);
        thread::scope(|scope| {
            scope.spawn(|| {
                let _ = io::copy(&mut &daemon, &mut &client);
                client.shutdown(Shutdown::Both)
            });
            while forward_call(&client, &daemon, phase, &reached).is_ok() {}
            Ok(daemon.shutdown(Shutdown::Both)?)
        })
    });
}

fn forward_call(
    mut client: &UnixStream,
    mut daemon: &UnixStream,
    phase: Phase,
    reached: &Sender<Sender<()>>,
) -> Result<()> {
    let mut header = [[0; 4]; 4];
    client.read_exact(header.as_flattened_mut())?;
    let [len, _program, _version, call] = header.map(u32::from_be_bytes);
    if call == phase as u32 {
        let (guard, dropped) = channel();
        reached.send(guard)?;
        let _ = dropped.recv();
    }
    daemon.write_all(header.as_flattened())?;
    io::copy(&mut client.take(u64::from(len) - 16), &mut daemon)?;
    Ok(())
}
