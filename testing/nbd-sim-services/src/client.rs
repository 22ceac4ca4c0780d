//! Clients that read and write volumes over NBD, and record what they see.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use nbd_client::{Address, Connection, Error, Options};
use nbd_model::VolumeId;
use nbd_proto::ExportName;
use nbd_sim::content;
use nbd_sim::history::{Action, History, OperationId, SECTOR_BYTES, trimmed};
use nbd_sim::random::Draw as _;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;
use tracing::{debug, info};

/// Sectors of one read when a volume is read from end to end.
const LAST_READ_SECTORS: u64 = 512;

/// What all clients of a simulation share.
pub(crate) struct Records {
    /// What they asked for and were told.
    pub(crate) history: Mutex<History>,
    /// Requests that are still to be made.
    pub(crate) left: Mutex<u32>,
    /// What no client may see.
    pub(crate) breach: Mutex<Option<String>>,
}

/// Time after which a request whose client has lost its connection takes no effect any more.
/// Kernels repeat requests after 30 s, and then write newer data.
const LATE_MAX: Duration = Duration::from_secs(30);

/// Records that requests without an answer have no effect from some time on.
async fn give_up(unanswered: Vec<OperationId>, records: Arc<Records>) {
    sleep(LATE_MAX).await;
    let mut history = records.history.lock();
    unanswered.into_iter().for_each(|operation| history.fence(operation));
}

/// What a client does.
#[derive(Clone)]
pub(crate) struct Habits {
    /// Its number.
    pub(crate) client: u32,
    /// The volume, counted from 0.
    pub(crate) volume: usize,
    /// Sectors of the volume.
    pub(crate) sectors: u64,
    /// Sectors at the beginning of the volume that most requests meet in.
    pub(crate) hot_sectors: u64,
    /// Requests at the same time.
    pub(crate) depth: usize,
    /// Longest pause between two requests.
    pub(crate) think_max: Duration,
    /// Time without an answer after which it attaches anew, perhaps through another server.
    pub(crate) patience: Duration,
    /// Servers that it may attach to, `host:port`.
    pub(crate) servers: Vec<String>,
}

impl Habits {
    fn export(&self) -> ExportName {
        let name = format!("volume-{}", self.volume);
        name.parse().unwrap_or_else(|_| unreachable!("{name} is a valid name"))
    }

    /// Names the volume within written sectors.
    const fn stamp(&self) -> VolumeId {
        VolumeId(self.volume as u64 + 1)
    }

    /// Attaches to any of the servers, and tries again until one lets it.
    async fn attach(&self, rng: &mut StdRng) -> Connection {
        loop {
            let server = &self.servers[rng.random_range(0..self.servers.len())];
            let options = Options {
                connect_timeout: Duration::from_secs(5),
                stall_timeout: self.patience,
                ..Options::default()
            };
            match Connection::open(&Address::Tcp(server.clone()), &self.export(), &options).await {
                Ok(connection) => {
                    debug!(client = self.client, server, "attached");
                    return connection;
                }
                Err(error) => debug!(client = self.client, server, %error, "cannot attach"),
            }
            sleep(Duration::from_millis(rng.random_range(1..100))).await;
        }
    }

    /// Reads and writes until no requests are left.
    pub(crate) async fn work(self, records: Arc<Records>, mut rng: StdRng) {
        while *records.left.lock() > 0 {
            let connection = self.attach(&mut rng).await;
            let mut hands = tokio::task::JoinSet::new();
            for _ in 0..self.depth {
                let (habits, records) = (self.clone(), Arc::clone(&records));
                let (connection, rng) = (connection.clone(), StdRng::from_rng(&mut rng));
                hands.spawn(habits.ask_on(connection, records, rng));
            }
            let unanswered = hands.join_all().await.into_iter().flatten().collect();
            tokio::spawn(give_up(unanswered, Arc::clone(&records)));
        }
    }

    /// One request after the other, until none is left or the connection is lost. Returns the one
    /// that was not answered then.
    async fn ask_on(
        self,
        connection: Connection,
        records: Arc<Records>,
        mut rng: StdRng,
    ) -> Option<OperationId> {
        loop {
            {
                let mut left = records.left.lock();
                if *left == 0 {
                    return None;
                }
                *left -= 1;
            }
            let range = self.draw_range(&mut rng);
            let done = match rng.random_range(0..10) {
                0..4 => self.read(&connection, &records, range).await,
                4..9 => self.write(&connection, &records, range).await,
                _ => self.clear(&connection, &records, range, rng.random()).await,
            };
            if let Err((operation, error)) = done {
                self.failed(&records, &error);
                return Some(operation);
            }
            sleep(self.think_max.mul_f64(rng.random())).await;
        }
    }

    /// Only the loss of a connection may fail a request.
    fn failed(&self, records: &Records, error: &Error) {
        match error {
            Error::Lost(lost) => info!(client = self.client, %lost, "lost the connection"),
            error => {
                let text = format!("client {} was told: {error}", self.client);
                records.breach.lock().get_or_insert(text);
            }
        }
    }

    /// Mostly short, and mostly in the same few places, so that requests meet.
    fn draw_range(&self, rng: &mut StdRng) -> std::ops::Range<u64> {
        let within = if rng.chance(850_000) { self.hot_sectors } else { self.sectors };
        let start = rng.random_range(0..within);
        let longest = match rng.random_range(0..20) {
            0 => 400,
            1..=4 => 24,
            5..=9 => 8,
            _ => 3,
        };
        start..(start + rng.random_range(1..=longest)).min(self.sectors)
    }

    async fn read(
        &self,
        connection: &Connection,
        records: &Records,
        range: std::ops::Range<u64>,
    ) -> Result<(), (OperationId, Error)> {
        let action = Action::Read(range.clone(), Vec::new());
        let operation = self.ask(records, action);
        let len = (range.end - range.start) * SECTOR_BYTES;
        let bytes = connection.read(range.start * SECTOR_BYTES, len).await;
        let bytes = bytes.map_err(|error| (operation, error))?;
        match content::values(&bytes, self.stamp(), range.start) {
            Ok(values) => records.history.lock().complete(operation, values),
            Err(garbled) => {
                records.breach.lock().get_or_insert(garbled.to_string());
            }
        }
        Ok(())
    }

    async fn write(
        &self,
        connection: &Connection,
        records: &Records,
        range: std::ops::Range<u64>,
    ) -> Result<(), (OperationId, Error)> {
        let operation = self.ask(records, Action::Write(range.clone()));
        let len = usize::try_from((range.end - range.start) * SECTOR_BYTES).unwrap_or_default();
        let mut data = BytesMut::zeroed(len);
        content::fill(&mut data, operation.value(), self.stamp(), range.start);
        let written = connection.write(range.start * SECTOR_BYTES, data.freeze()).await;
        written.map_err(|error| (operation, error))?;
        records.history.lock().complete(operation, Vec::new());
        Ok(())
    }

    /// Trims or writes zeroes.
    async fn clear(
        &self,
        connection: &Connection,
        records: &Records,
        range: std::ops::Range<u64>,
        trims: bool,
    ) -> Result<(), (OperationId, Error)> {
        let (offset, len) = (range.start * SECTOR_BYTES, (range.end - range.start) * SECTOR_BYTES);
        let cleared = if trims { trimmed(&range, self.sectors) } else { range };
        let operation = self.ask(records, Action::Zero(cleared));
        let done = if trims {
            let command = nbd_proto::Command::Trim { offset, len };
            connection.request(command, bytes::Bytes::new(), Vec::new()).await.map(drop)
        } else {
            connection.write_zeroes(offset, len).await
        };
        done.map_err(|error| (operation, error))?;
        records.history.lock().complete(operation, Vec::new());
        Ok(())
    }

    fn ask(&self, records: &Records, action: Action) -> OperationId {
        records.history.lock().invoke(self.client, self.volume, action)
    }

    /// Reads the whole volume.
    pub(crate) async fn read_all(self, records: Arc<Records>, mut rng: StdRng) {
        let mut from = 0;
        while from < self.sectors {
            let connection = self.attach(&mut rng).await;
            while from < self.sectors {
                let end = (from + LAST_READ_SECTORS).min(self.sectors);
                let done = self.read(&connection, &records, from..end).await;
                if let Err((_, error)) = done {
                    self.failed(&records, &error);
                    break;
                }
                from = end;
            }
            if records.breach.lock().is_some() {
                return;
            }
        }
    }
}
