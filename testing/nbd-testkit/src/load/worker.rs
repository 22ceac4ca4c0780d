//! One thread of a load.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use nbd_proto::Command;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::client::{ClientError, ConnectOptions, NbdClient, Reply};
use crate::history::Operation;
use crate::server::Target;

use super::region::{InFlightRead, Region, SECTOR, ZERO, content, value_in};
use super::{ANSWER_MAX, Shared, Stall, WorkerResult, nanoseconds};

/// Shorter stalls are not recorded.
pub(super) const STALL_MIN: Duration = Duration::from_millis(20);

/// Timeout of one attempt to attach, after which another node is tried.
const ATTACH_MAX: Duration = Duration::from_secs(3);

/// Share of requests that go to the shared region.
const SHARED_PER_MILLE: u32 = 250;

/// Sectors per block.
const BLOCK_SECTORS: usize = 8;

/// Maximum length of a trim or write-zeroes: 512 KiB, which spans several chunks.
const ZEROED_SECTORS_MAX: usize = 1024;

#[derive(Debug)]
enum InFlightRequest {
    /// A write, trim or write-zeroes in the thread's own region.
    Mutation(Range<usize>),
    Read(InFlightRead),
    Flush,
    /// A request in the shared region. `start` is the send time, and `value` is `None` for a read.
    Shared {
        sectors: Range<usize>,
        start: u64,
        value: Option<u64>,
    },
}

/// A connection, with the stop count of its target at the time of connecting.
struct Connection {
    client: NbdClient,
    target: Target,
    stop_count: u64,
}

pub(super) struct Worker {
    number: usize,
    shared: Arc<Shared>,
    random: StdRng,
    connection: Connection,
    /// Index of the current target.
    target_index: usize,
    in_flight: HashMap<u64, InFlightRequest>,
    /// Number of values written so far, used to make each value unique in the volume.
    values: u64,
    /// Start of the current wait: the last reply, or the first request after an idle period.
    quiet_since: Instant,
    reconnected: bool,
    /// Requests that remain in the current burst.
    burst: u32,
    /// When the next burst is due.
    next_send: Instant,
    result: WorkerResult,
}

impl Worker {
    /// Attaches to the worker's first target.
    ///
    /// # Panics
    /// If attaching fails, or the volume is too small.
    pub(super) fn start(number: usize, shared: Arc<Shared>) -> Self {
        let options = &shared.options;
        let seed = options.seed.wrapping_add((number as u64).wrapping_mul(0x9e37_79b9));
        let target_index = number % shared.targets.len();
        let sectors = options.region_bytes / SECTOR;
        let result = WorkerResult {
            region: Region::new(number * sectors, sectors),
            history: Vec::new(),
            stalls: Vec::new(),
            lost: 0,
            reconnects: 0,
        };
        let connection = attach(&shared.targets[target_index], &options.volume);
        let mut connection = connection.unwrap_or_else(|error| panic!("attach a load: {error}"));
        shared.connections[number].open(connection.client.stream().try_clone().ok());
        assert!(
            connection.client.size() >= options.volume_bytes() as u64,
            "the volume is too small"
        );
        Self {
            number,
            random: StdRng::seed_from_u64(seed),
            connection,
            target_index,
            in_flight: HashMap::new(),
            values: 0,
            quiet_since: Instant::now(),
            reconnected: false,
            burst: 0,
            next_send: Instant::now(),
            result,
            shared,
        }
    }

    /// Runs until the load stops.
    pub(super) fn run(mut self) -> WorkerResult {
        while !(self.is_stopping() && self.in_flight.is_empty()) {
            let done = self.step();
            if let Err(error) = done
                && let Err(failure) = self.recover(&error)
            {
                let node = self.connection.target.name();
                self.shared.fail(format!("thread {} at {node}: {failure}", self.number));
                break;
            }
        }
        // Disconnect cleanly. Errors are ignored because the connection may already be broken.
        let _ = self.connection.client.disconnect();
        self.result
    }

    fn is_stopping(&self) -> bool {
        self.shared.stop.load(Ordering::Relaxed)
    }

    /// Sends a request if one is due. Otherwise waits for a reply.
    fn step(&mut self) -> Result<(), StepError> {
        let can_send = self.in_flight.len() < self.shared.options.depth && !self.is_stopping();
        let now = Instant::now();
        if self.burst == 0 && now >= self.next_send {
            let depth = u32::try_from(self.shared.options.depth).unwrap_or(u32::MAX);
            self.burst = self.random.random_range(1..=depth);
            let interval = Duration::from_secs(1) / self.shared.options.pace;
            // Do not catch up on time lost in a stall.
            self.next_send = (self.next_send + interval * self.burst).max(now);
        }
        if can_send && self.burst > 0 {
            self.burst -= 1;
            if self.in_flight.is_empty() {
                self.quiet_since = now;
            }
            return self.send();
        }
        if self.in_flight.is_empty() {
            thread::sleep(self.next_send.saturating_duration_since(now));
            return Ok(());
        }
        let (cookie, outcome) = self.connection.client.receive()?;
        let request = self.in_flight.remove(&cookie).ok_or(ClientError::UnknownCookie(cookie))?;
        match outcome {
            Ok(reply) => self.on_reply(request, &reply),
            Err(refused) => {
                self.record_lost(request);
                Err(StepError::Client(ClientError::Error(refused)))
            }
        }
    }

    fn send(&mut self) -> Result<(), StepError> {
        match self.random.random_range(0..1000) {
            0..SHARED_PER_MILLE => self.send_shared(),
            SHARED_PER_MILLE..600 => self.send_read(),
            600..950 => self.send_write(),
            950..990 => self.send_zeroes(),
            _ => self.transmit(InFlightRequest::Flush, &Command::Flush, &[]),
        }
    }

    /// Chooses a range in a region of `len` sectors. Most ranges start at a block boundary.
    fn choose(&mut self, len: usize, most: usize) -> Range<usize> {
        let sectors = match self.random.random_range(0..10) {
            0..5 => BLOCK_SECTORS,
            5..8 => self.random.random_range(1..=16),
            _ => self.random.random_range(1..=most),
        };
        let sectors = sectors.min(len);
        let mut start = self.random.random_range(0..=len - sectors);
        if self.random.random_bool(0.6) {
            start -= start % BLOCK_SECTORS;
        }
        start..start + sectors
    }

    fn send_shared(&mut self) -> Result<(), StepError> {
        let sectors = self.choose(self.shared.options.shared_sectors, BLOCK_SECTORS);
        let (first, start) = (self.shared.options.shared_offset() / SECTOR, self.now());
        let (offset, len) = bytes_of(&(first + sectors.start..first + sectors.end));
        let value = self.random.random_bool(0.5).then(|| self.next_value());
        let request = InFlightRequest::Shared { sectors: sectors.clone(), start, value };
        let Some(value) = value else {
            let read = Command::Read { offset, len, dont_fragment: false };
            return self.transmit(request, &read, &[]);
        };
        let mut payload = Vec::new();
        for sector in sectors {
            content(first + sector, value, &mut payload);
        }
        self.transmit(request, &Command::Write { offset, len }, &payload)
    }

    fn send_read(&mut self) -> Result<(), StepError> {
        let sectors = self.choose(self.result.region.len(), 256);
        let (offset, len) = self.bytes_at(&sectors);
        let read = Command::Read { offset, len, dont_fragment: false };
        self.transmit(InFlightRequest::Read(InFlightRead::new(sectors)), &read, &[])
    }

    fn send_write(&mut self) -> Result<(), StepError> {
        let sectors = self.choose(self.result.region.len(), 512);
        // The order of two overlapping in-flight writes is undefined, so the region could not track
        // the result.
        if self.result.region.is_busy(sectors.clone()) {
            return Ok(());
        }
        let value = self.next_value();
        let mut payload = Vec::new();
        for sector in sectors.clone() {
            content(self.result.region.volume_sector(sector), value, &mut payload);
        }
        let (offset, len) = self.bytes_at(&sectors);
        self.result.region.begin(sectors.clone(), value);
        self.transmit(InFlightRequest::Mutation(sectors), &Command::Write { offset, len }, &payload)
    }

    fn send_zeroes(&mut self) -> Result<(), StepError> {
        let mut sectors = self.choose(self.result.region.len(), ZEROED_SECTORS_MAX);
        let is_trim = self.random.random_bool(0.5);
        if is_trim && self.shared.options.aligns_trims {
            let start = sectors.start / BLOCK_SECTORS * BLOCK_SECTORS;
            sectors = start..sectors.end.next_multiple_of(BLOCK_SECTORS);
        }
        if self.result.region.is_busy(sectors.clone()) {
            return Ok(());
        }
        let (offset, len) = self.bytes_at(&sectors);
        let command = if is_trim {
            Command::Trim { offset, len }
        } else {
            Command::WriteZeroes { offset, len, no_hole: self.random.random() }
        };
        self.result.region.begin(sectors.clone(), ZERO);
        self.transmit(InFlightRequest::Mutation(sectors), &command, &[])
    }

    fn transmit(
        &mut self,
        request: InFlightRequest,
        command: &Command,
        data: &[u8],
    ) -> Result<(), StepError> {
        match self.connection.client.send(command, data) {
            Ok(cookie) => {
                self.in_flight.insert(cookie, request);
                Ok(())
            }
            Err(error) => {
                // The server may have received the request despite the error.
                self.record_lost(request);
                Err(error.into())
            }
        }
    }

    /// Checks and records the reply to a request.
    fn on_reply(&mut self, request: InFlightRequest, reply: &Reply) -> Result<(), StepError> {
        self.note_answer();
        let reads = self.in_flight.values_mut().filter_map(InFlightRequest::read_mut);
        match request {
            InFlightRequest::Flush => {}
            InFlightRequest::Mutation(sectors) => self.result.region.finish(sectors, reads),
            InFlightRequest::Read(read) => self.result.region.check(&read, data(reply)?, reads)?,
            InFlightRequest::Shared { sectors, start, value } => {
                let end = Some(nanoseconds(self.shared.epoch));
                let first = self.shared.options.shared_offset() / SECTOR;
                for (number, sector) in sectors.enumerate() {
                    let (write, value) = match value {
                        Some(value) => (true, value),
                        None => {
                            let content = &data(reply)?[number * SECTOR..][..SECTOR];
                            (false, value_in(first + sector, content)?)
                        }
                    };
                    let operation = Operation { write, value, start, end };
                    self.result.history.push((sector, operation));
                }
            }
        }
        Ok(())
    }

    /// Records a request that will never be answered.
    fn record_lost(&mut self, request: InFlightRequest) {
        self.result.lost += 1;
        match request {
            InFlightRequest::Mutation(sectors) => self.result.region.lose(sectors),
            InFlightRequest::Shared { sectors, start, value: Some(value) } => {
                let operation = Operation { write: true, value, start, end: None };
                self.result.history.extend(sectors.map(|sector| (sector, operation)));
            }
            InFlightRequest::Read(_)
            | InFlightRequest::Flush
            | InFlightRequest::Shared { value: None, .. } => {}
        }
    }

    fn note_answer(&mut self) {
        self.shared.answers[self.number].fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        if now - self.quiet_since >= STALL_MIN {
            self.result.stalls.push(Stall {
                node: self.connection.target.name().to_owned(),
                reconnected: self.reconnected,
                begin: self.quiet_since,
                end: now,
            });
        }
        self.quiet_since = now;
        self.reconnected = false;
    }

    /// Recovers from an expected error, by reconnecting.
    ///
    /// # Errors
    /// If the error was not expected.
    fn recover(&mut self, error: &StepError) -> Result<(), String> {
        let error = match error {
            StepError::IllegalContent(wrong) => return Err(wrong.clone()),
            StepError::Client(error) => error,
        };
        let left = self.shared.connections[self.number].is_closed();
        let ended = left || self.connection.target.stop_count() != self.connection.stop_count;
        match error {
            ClientError::Io(io)
                if matches!(io.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) =>
            {
                Err(format!("no answer within {ANSWER_MAX:?} to {:?}", self.in_flight))
            }
            ClientError::Io(_) | ClientError::Closed if ended => self.reconnect(),
            ClientError::Io(_) | ClientError::Closed => {
                Err(format!("the connection broke although the node was not stopped: {error:?}"))
            }
            _ => Err(format!("{error:?}")),
        }
    }

    fn reconnect(&mut self) -> Result<(), String> {
        let in_flight: Vec<InFlightRequest> =
            self.in_flight.drain().map(|(_, request)| request).collect();
        in_flight.into_iter().for_each(|request| self.record_lost(request));
        let (started, before, targets) =
            (Instant::now(), self.target_index, self.shared.targets.len());
        let left = self.shared.connections[self.number].is_closed();
        while !self.is_stopping() {
            self.target_index = self.random.random_range(0..targets);
            if left && self.target_index == before && targets > 1 {
                continue;
            }
            match attach(&self.shared.targets[self.target_index], &self.shared.options.volume) {
                Ok(mut connection) => {
                    let stream = connection.client.stream().try_clone().ok();
                    self.shared.connections[self.number].open(stream);
                    self.connection = connection;
                    self.result.reconnects += 1;
                    self.reconnected = true;
                    return Ok(());
                }
                Err(error) if started.elapsed() > ANSWER_MAX => {
                    return Err(format!("no node to attach to within {ANSWER_MAX:?}: {error:?}"));
                }
                // That node is down as well, or cannot serve now.
                Err(_) => thread::sleep(Duration::from_millis(10)),
            }
        }
        Ok(())
    }

    fn now(&self) -> u64 {
        nanoseconds(self.shared.epoch)
    }

    fn next_value(&mut self) -> u64 {
        self.values += 1;
        ((self.number as u64 + 1) << 40) | self.values
    }

    /// Converts sectors of the thread's own region to a byte offset and length in the volume.
    fn bytes_at(&self, sectors: &Range<usize>) -> (u64, u64) {
        let index = |sector| self.result.region.volume_sector(sector);
        bytes_of(&(index(sectors.start)..index(sectors.end)))
    }
}

impl InFlightRequest {
    fn read_mut(&mut self) -> Option<&mut InFlightRead> {
        match self {
            Self::Read(read) => Some(read),
            _ => None,
        }
    }
}

#[derive(Debug)]
enum StepError {
    Client(ClientError),
    /// A reply had illegal content.
    IllegalContent(String),
}

impl From<ClientError> for StepError {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl From<String> for StepError {
    fn from(wrong: String) -> Self {
        Self::IllegalContent(wrong)
    }
}

fn attach(target: &Target, volume: &str) -> Result<Connection, ClientError> {
    // Read the count before connecting, so that every later stop is detected.
    let stop_count = target.stop_count();
    let options = ConnectOptions { timeout: ATTACH_MAX, ..target.options(volume) };
    let mut client = NbdClient::connect_with(target.address(), &options)?;
    client.stream().set_read_timeout(Some(ANSWER_MAX))?;
    client.stream().set_write_timeout(Some(ANSWER_MAX))?;
    Ok(Connection { client, target: target.clone(), stop_count })
}

fn data(reply: &Reply) -> Result<&[u8], StepError> {
    match reply {
        Reply::Data(data) => Ok(data),
        other => Err(StepError::IllegalContent(format!("a read was answered with {other:?}"))),
    }
}

fn bytes_of(sectors: &Range<usize>) -> (u64, u64) {
    ((sectors.start * SECTOR) as u64, (sectors.len() * SECTOR) as u64)
}
