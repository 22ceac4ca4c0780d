//! One end of a migration: a client with a writer ID, which resumes after each failure.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use nbd_client::{Address, ConnectError, Connection, Options};
use nbd_model::WriterId;
use nbd_model::limits::{BLOCK_BYTES, to_usize};
use nbd_model::writer::WriterMode;
use nbd_proto::constants::option_reply::{ERR_PLATFORM, ERR_POLICY, ERR_UNKNOWN};
use nbd_proto::{Command, SuccessReply};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;
use tracing::info;

use crate::network::{NBD, endpoint};

/// Shorter than many faults, so that a host also leaves servers that continue later.
pub(crate) const PATIENCE: Duration = Duration::from_secs(2);

/// Only hosts that have lost the volume write this byte, so no read may return it.
const FORBIDDEN: u8 = u8::MAX;

const WRITE: Command = Command::Write { offset: 0, len: BLOCK_BYTES };

/// The result of an attempt to attach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    Admitted,
    Refused,
    /// The attempt may still take effect.
    Unknown,
}

/// Uses only the first block of its volume, and fills it with equal bytes.
pub(crate) struct Hypervisor {
    pub(crate) id: WriterId,
    volume: String,
    pub(crate) servers: Vec<Address>,
    connection: Option<Connection>,
    rng: StdRng,
}

/// The NBD ports of these machines.
pub(crate) fn direct(machines: impl IntoIterator<Item = usize>) -> Vec<Address> {
    machines.into_iter().map(|it| Address::Tcp(endpoint(it, NBD).to_string())).collect()
}

impl Hypervisor {
    pub(crate) fn new(volume: &str, servers: Vec<Address>, rng: &mut StdRng) -> Self {
        let id = WriterId::new(rng.random::<u128>() | 1).expect("an odd number is not 0");
        let rng = StdRng::from_rng(rng);
        Self { id, volume: volume.to_owned(), servers, connection: None, rng }
    }

    pub(crate) async fn attach(&mut self, mode: WriterMode) -> anyhow::Result<Admission> {
        self.open(&mode.export(&self.volume, self.id), PATIENCE).await
    }

    /// Repeats only the attempts that had no effect.
    pub(crate) async fn open(
        &mut self,
        export: &str,
        stall_timeout: Duration,
    ) -> anyhow::Result<Admission> {
        let options = Options { connect_timeout: PATIENCE, stall_timeout, ..Options::default() };
        loop {
            sleep(Duration::from_millis(self.rng.random_range(1..20))).await;
            let server = &self.servers[self.rng.random_range(0..self.servers.len())];
            let result = Connection::open(server, &export.parse()?, &options).await;
            info!(export, %server, error = ?result.as_ref().err(), "attempt to attach ended");
            match result {
                Ok(connection) => {
                    // The old connection closes only now, because it would release the volume.
                    self.connection = Some(connection);
                    return Ok(Admission::Admitted);
                }
                Err(ConnectError::Refused { error: ERR_POLICY | ERR_UNKNOWN, .. }) => {
                    return Ok(Admission::Refused);
                }
                Err(ConnectError::Refused { error: ERR_PLATFORM, .. }) => {}
                Err(ConnectError::Io(error)) if error.kind() == ErrorKind::ConnectionRefused => {}
                Err(_) => return Ok(Admission::Unknown),
            }
        }
    }

    /// Returns whether the host still has its place. No earlier request can take effect afterwards.
    pub(crate) async fn resume(&mut self, patience: Duration) -> anyhow::Result<bool> {
        let export = WriterMode::Resume.export(&self.volume, self.id);
        loop {
            let admission = self.open(&export, patience).await?;
            if admission != Admission::Unknown {
                return Ok(admission == Admission::Admitted);
            }
        }
    }

    /// Sends `NBD_CMD_DISC`.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
    }

    async fn request_once(&self, command: Command, byte: u8) -> Option<SuccessReply> {
        let len = if matches!(command, Command::Write { .. }) { BLOCK_BYTES } else { 0 };
        let payload = Bytes::from(vec![byte; to_usize(len)]);
        let result = self.connection.as_ref()?.request(command, payload, Vec::new()).await;
        info!(id = %self.id, ?command, byte, error = ?result.as_ref().err(), "request ended");
        result.ok()
    }

    /// Repeats a request until it is answered. Returns `None` if the host has lost the volume.
    async fn request(
        &mut self,
        command: Command,
        byte: u8,
    ) -> anyhow::Result<Option<SuccessReply>> {
        loop {
            let reply = self.request_once(command, byte).await;
            if reply.is_some() || !self.resume(PATIENCE).await? {
                return Ok(reply);
            }
        }
    }

    /// Returns whether the write was answered. Otherwise it may still take effect.
    pub(crate) async fn write_once(&self, byte: u8) -> bool {
        self.request_once(WRITE, byte).await.is_some()
    }

    /// Returns `false` if the host has lost the volume. For 0, it trims or writes zeroes.
    pub(crate) async fn try_write(&mut self, byte: u8) -> anyhow::Result<bool> {
        let (offset, len) = (0, BLOCK_BYTES);
        let command = match byte {
            0 if self.rng.random() => Command::Trim { offset, len },
            0 => Command::WriteZeroes { offset, len, no_hole: self.rng.random() },
            _ => WRITE,
        };
        Ok(self.request(command, byte).await?.is_some())
    }

    pub(crate) async fn write(&mut self, byte: u8) -> anyhow::Result<()> {
        ensure!(self.try_write(byte).await?, self.ended_early());
        Ok(())
    }

    /// Sends the requests that must not take the volume, and checks the content.
    pub(crate) async fn expect_content(&mut self, byte: u8) -> anyhow::Result<()> {
        let (offset, len) = (0, BLOCK_BYTES);
        for command in [Command::Flush, Command::Cache { offset, len }] {
            self.request(command, 0).await?.with_context(|| self.ended_early())?;
        }
        let read = Command::Read { offset, len, dont_fragment: false };
        let Some(SuccessReply::Data(data)) = self.request(read, 0).await? else {
            bail!(self.ended_early());
        };
        if let Some(found) = data.iter().find(|found| **found != byte) {
            bail!("writer {} has read {found}, but the last write was {byte}", self.id);
        }
        Ok(())
    }

    /// Checks that the host can neither write on its connection nor resume.
    pub(crate) async fn expect_ended(&mut self, cause: &str) -> anyhow::Result<()> {
        let continues = self.write_once(FORBIDDEN).await || self.resume(PATIENCE).await?;
        ensure!(!continues, "writer {} continues after {cause}", self.id);
        Ok(())
    }

    pub(crate) fn ended_early(&self) -> String {
        format!("writer {} has lost {} without a cause", self.id, self.volume)
    }
}
