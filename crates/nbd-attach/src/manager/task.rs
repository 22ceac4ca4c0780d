//! The task that keeps one device connected.
//!
//! The task never replaces a working connection. The kernel would ignore the new socket, and the
//! new session would end the one that the kernel uses.

use std::convert::Infallible;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Instant;

use nbd_model::writer::TAKEN_OVER;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use super::Settings;
use super::forwarder::Forwarder;
use super::probe::Probe;
use crate::device::Device;
use crate::dial::{Claim, DialError, Session};
use crate::driver::{Status, Timeouts};
use crate::error::Error;
use crate::limits::{
    LONG_OUTAGE, LONG_RETRY_DELAY, RETRY_DELAY, SHORT_OUTAGE, SOCKET_TABLE_AGE, SUSPICION, TICK,
};
use crate::machine::{Growth, Machine};
use crate::record::{Locked, Record};
use crate::watchdog::{Verdict, Watchdog};

#[derive(Debug)]
pub(super) struct Task {
    machine: Machine,
    settings: Settings,
    device: Device,
    record: Record,
    check: watch::Receiver<Instant>,
    /// Until then, each tick checks the connection.
    suspect_until: Instant,
    /// Whether a lost connection counts against its server. One with TLS also ends when the device
    /// manager restarts, and the device should then return to the nearest server.
    avoids_previous: bool,
    watchdog: Watchdog,
    probe: Probe,
    /// `Patient` only if the kernel is known to be in this mode.
    timeouts: Timeouts,
    /// The return to `Patient`. It can wait for requests that need the next reconnect.
    relaxing: Option<JoinHandle<io::Result<()>>>,
    /// For a device with TLS, the owner of its connection.
    forwarder: Option<Forwarder>,
    /// At most one question for the size of the volume.
    size_query: JoinSet<Option<u64>>,
    size_asked_at: Instant,
}

/// Why a task ends.
#[derive(Debug)]
enum End {
    /// Somebody else has ended the device.
    Detached,
    /// The device must never get a connection again.
    Failed(String),
}

impl Task {
    pub(super) fn new(
        machine: Machine,
        settings: Settings,
        device: Device,
        record: Record,
        check: watch::Receiver<Instant>,
    ) -> Self {
        Self {
            machine,
            settings,
            device,
            avoids_previous: record.target.tls.is_none(),
            record,
            check,
            suspect_until: Instant::now(),
            watchdog: Watchdog::new(settings.stall_timeout),
            probe: Probe::new(settings.probe_interval),
            timeouts: Timeouts::Strict,
            relaxing: None,
            forwarder: None,
            size_query: JoinSet::new(),
            size_asked_at: Instant::now(),
        }
    }

    pub(super) async fn run(mut self) {
        info!("managing the device");
        self.timeouts = self.blocking(|machine, device, _| machine.driver.timeouts(device)).await;
        let Err(end) = self.keep_connected().await;
        let ended = match end {
            End::Detached => {
                info!("detached");
                self.while_current(forget).await
            }
            End::Failed(reason) => {
                if reason == TAKEN_OVER {
                    info!("device ended: another host has taken over the volume");
                } else {
                    error!(
                        %reason,
                        "device ended: unmount it, detach it and attach the volume again"
                    );
                }
                self.record.failure = Some(reason);
                self.while_current(fail).await
            }
        };
        if let Err(error) = ended {
            error!(%error, "cannot end the device");
        }
    }

    async fn keep_connected(&mut self) -> Result<Infallible, End> {
        let mut must_check = true;
        loop {
            if must_check && !self.is_connected().await {
                self.reconnect().await?;
            }
            let activity = self.status()?.activity;
            self.probe.observe(&self.machine.driver, self.device, activity);
            let verdict = self.watchdog.observe(Instant::now(), activity);
            match verdict {
                Verdict::Working => {
                    self.relax().await;
                    self.grow().await;
                }
                Verdict::Waiting => {}
                Verdict::Stalled => self.close_connection().await,
            }
            let is_notified = timeout(TICK, self.check.changed()).await.is_ok();
            if is_notified {
                self.suspect_until = Instant::now() + SUSPICION;
            }
            must_check = verdict != Verdict::Working || Instant::now() < self.suspect_until;
        }
    }

    async fn is_connected(&self) -> bool {
        let since = (Instant::now() - SOCKET_TABLE_AGE).max(*self.check.borrow());
        self.blocking(move |_, _, record| record.is_connected(since)).await
    }

    fn status(&self) -> Result<Status, End> {
        let id = self.record.target.writer_id;
        self.machine.driver.status_of(self.device, id).ok_or(End::Detached)
    }

    async fn reconnect(&mut self) -> Result<(), End> {
        if let Some(forwarder) = self.forwarder.take() {
            forwarder.close().await;
        }
        let lost_at = Instant::now();
        let mut is_short = true;
        loop {
            self.status()?;
            if matches!(self.while_current(|_, _, _, _| Ok(())).await, Ok(None)) {
                return Err(End::Detached);
            }
            let Err(reason) = self.try_reconnect().await? else { break };
            if self.record.last_error.as_ref() != Some(&reason) {
                warn!(%reason, "no connection: requests wait");
                self.record.last_error = Some(reason);
                // Only the list of devices reads the reason.
                let _ = self.while_current(|_, locked, at, record| locked.write(at, record)).await;
            }
            if is_short && lost_at.elapsed() >= SHORT_OUTAGE {
                is_short = false;
                self.make_strict().await;
            }
            let is_long = lost_at.elapsed() >= LONG_OUTAGE;
            sleep(if is_long { LONG_RETRY_DELAY } else { RETRY_DELAY }).await;
        }
        let server = self.record.link.as_ref().map(|link| link.server.as_str());
        info!(server, after = ?lost_at.elapsed(), "connected");
        self.avoids_previous = true;
        self.watchdog.restart();
        self.relax().await;
        self.suspect_until = Instant::now() + SUSPICION;
        // A server that closes each new connection must not cause a busy loop.
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// The inner error is the reason for another attempt.
    async fn try_reconnect(&mut self) -> Result<Result<(), String>, End> {
        let Record { target, link, .. } = &self.record;
        let previous =
            link.as_ref().filter(|_| self.avoids_previous).map(|link| link.server.as_str());
        let session = match target.dial(Claim::Resume, previous, self.watchdog.timeout()).await {
            Ok(session) => session,
            Err(DialError::Refused(reason)) if reason == TAKEN_OVER => {
                return Err(End::Failed(reason));
            }
            Err(error @ (DialError::Refused(_) | DialError::NoVolume)) => {
                return Err(End::Failed(error.to_string()));
            }
            Err(error) => return Ok(Err(error.to_string())),
        };
        match self.hand_over(&session).await {
            Ok(Ok(None)) => Ok(Ok(())),
            Ok(Ok(Some(kernel))) => {
                self.forwarder = Some(Forwarder::start(kernel, session.stream));
                Ok(Ok(()))
            }
            Ok(Err(error)) => Ok(Err(error.to_string())),
            Err(end) => {
                session.close().await;
                Err(end)
            }
        }
    }

    /// Gives the session to the kernel. For TLS, returns the other end of the kernel's socket.
    async fn hand_over(
        &mut self,
        session: &Session,
    ) -> Result<Result<Option<UnixStream>, Error>, End> {
        if session.export.size < self.status()?.size {
            return Err(End::Failed("the volume was replaced by a smaller one".to_owned()));
        }
        if let Some(branch) = &session.branch
            && self.record.branch.get_or_insert_with(|| branch.clone()) != branch
        {
            return Err(End::Failed("the volume was replaced or rolled back".to_owned()));
        }
        let (socket, our_end) = match sockets(session) {
            Ok(sockets) => sockets,
            Err(cause) => return Ok(Err(Error::Driver { action: "get a socket", cause })),
        };
        self.record.link = Some(session.link.clone());
        self.record.last_error = None;
        let timeouts = self.timeouts;
        let passed = self.while_current(move |machine, locked, device, record| {
            // The record comes first. After a crash in between, it names a closed socket, which is
            // true. A full file system must not keep the device from working.
            if let Err(error) = locked.write(device, record) {
                warn!(%device, %error, "the record is out of date");
            }
            let id = record.target.writer_id;
            let passed = machine.driver.reconnect(device, id, timeouts, socket.as_fd());
            passed.map_err(Error::driver("take the connection"))
        });
        passed.await.transpose().map(|passed| passed.map(|()| our_end)).ok_or(End::Detached)
    }

    async fn close_connection(&mut self) {
        warn!(next_timeout = ?self.watchdog.timeout(), "no answers: replacing the connection");
        match self.forwarder.take() {
            Some(forwarder) => forwarder.close().await,
            None => self.make_strict().await,
        }
    }

    async fn make_strict(&mut self) {
        self.timeouts = Timeouts::Strict;
        // The next attachment can have the same writer ID, and its task would never undo this.
        let set = self.while_current(|machine, _, device, record| {
            let id = record.target.writer_id;
            let set = machine.driver.set_timeouts(device, id, Timeouts::Strict);
            set.map_err(Error::driver("set the timeouts"))
        });
        if let Err(error) = set.await {
            warn!(%error, "requests stay on the old connection");
        }
    }

    /// Returns to `Patient`, without waiting for the kernel.
    async fn relax(&mut self) {
        if let Some(ended) = self.relaxing.take_if(|relaxing| relaxing.is_finished())
            && let Ok(Err(error)) = ended.await
        {
            warn!(%error, "cannot set the timeouts: a lost connection may pause I/O for 30 s");
        }
        if self.timeouts == Timeouts::Strict && self.relaxing.is_none() {
            self.timeouts = Timeouts::Patient;
            let (machine, device) = (self.machine.clone(), self.device);
            let id = self.record.target.writer_id;
            let set = move || machine.driver.set_timeouts(device, id, Timeouts::Patient);
            self.relaxing = Some(spawn_blocking(set));
        }
    }

    /// Asks for the size of the volume from time to time, and passes the answer to the kernel.
    async fn grow(&mut self) {
        if let Some(Ok(Some(size))) = self.size_query.try_join_next() {
            let resize = move |machine: &Machine, device, record: &Record| {
                machine.resize(device, record, size)
            };
            match self.blocking(resize).await {
                Ok(Growth { from, to }) if to > from => info!(from, to, "device grown"),
                Ok(_) => {}
                Err(error) => warn!(%error, "cannot grow the device"),
            }
        }
        let waited = self.size_asked_at.elapsed();
        let is_due = self.settings.grow_interval.is_some_and(|interval| waited >= interval);
        if is_due && self.size_query.is_empty() {
            self.size_asked_at = Instant::now();
            let target = self.record.target.clone();
            self.size_query.spawn(async move { target.size().await.ok() });
        }
    }

    /// Runs `work` on another thread, so that the forwarders never wait for the kernel.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Machine, Device, &Record) -> T + Send + 'static,
    ) -> T {
        let (machine, device, record) = (self.machine.clone(), self.device, self.record.clone());
        match spawn_blocking(move || work(&machine, device, &record)).await {
            Ok(result) => result,
            // A panic ends the process. Otherwise the runtime is stopping, and drops this task.
            Err(_) => std::future::pending().await,
        }
    }

    /// Runs `work` under the lock. `None` if this attachment's record is gone.
    async fn while_current<T, W>(&self, work: W) -> Result<Option<T>, Error>
    where
        T: Send + 'static,
        W: FnOnce(&Machine, &Locked<'_>, Device, &Record) -> Result<T, Error> + Send + 'static,
    {
        self.blocking(|machine, device, record| {
            let locked = machine.directory.lock()?;
            let stored = machine.directory.read(device)?;
            let is_current = stored.is_some_and(|stored| stored.serial == record.serial);
            is_current.then(|| work(machine, &locked, device, record)).transpose()
        })
        .await
    }
}

/// Removes the record of a device that another program has disconnected.
fn forget(machine: &Machine, locked: &Locked<'_>, device: Device, _: &Record) -> Result<(), Error> {
    if machine.driver.status(device).is_none() {
        machine.driver.restore_defaults(device);
    }
    locked.remove(device)
}

/// Fails all requests of a device. The record stays, so that the list shows the reason.
fn fail(machine: &Machine, locked: &Locked<'_>, at: Device, record: &Record) -> Result<(), Error> {
    if machine.driver.status_of(at, record.target.writer_id).is_some() {
        machine.driver.disconnect(at).map_err(Error::driver("end the device"))?;
        machine.driver.restore_defaults(at);
    }
    locked.write(at, record)
}

/// The socket for the kernel and, for TLS, its other end.
fn sockets(session: &Session) -> io::Result<(OwnedFd, Option<UnixStream>)> {
    if let Some(socket) = session.plain_socket() {
        return Ok((socket.try_clone_to_owned()?, None));
    }
    let (kernel, ours) = UnixStream::pair()?;
    Ok((kernel.into_std()?.into(), Some(ours)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{Fixture, SETTINGS};

    // Goal: a task that still dials does not give the next attachment a timeout of one second.
    #[tokio::test]
    async fn an_old_task_leaves_the_next_attachment_with_its_writer_id_alone() {
        let (fixture, device) = (Fixture::attached().await, Device::FIRST);
        let machine = &fixture.machine;
        let record = machine.directory.read(device).unwrap().unwrap();
        let mut task =
            Task::new(machine.clone(), SETTINGS, device, record, watch::channel(Instant::now()).1);
        machine.detach(device, false).unwrap();
        assert_eq!(fixture.attach().await.unwrap(), device);
        task.make_strict().await;
        assert_eq!(machine.driver.timeouts(device), Timeouts::Patient);
    }
}
