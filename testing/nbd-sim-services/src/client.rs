//! Clients that read and write volumes over NBD, and record what they observe.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use bytes::{Bytes, BytesMut};
use nbd_client::{Address, Connection, Error, Options};
use nbd_model::VolumeId;
use nbd_proto::{Command, NbdError, ReplyStyle};
use nbd_sim::content;
use nbd_sim::history::{Action, OperationId, SECTOR_BYTES, trimmed};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use crate::faults::Fault;
use crate::network::{NBD, endpoint};
use crate::records::Records;
use crate::scenario::{Profile, Scenario};

pub(crate) const VOLUME_SECTORS: u64 = 4096;

/// Most requests go to this many sectors at the start of a volume, so that requests overlap.
const HOT_SECTORS: u64 = 96;

/// In-flight requests of one client.
const DEPTH: usize = 4;

/// Longest pause between two requests.
const THINK_TIME_MAX: Duration = Duration::from_millis(100);

/// A request must have no effect this long after its connection was lost. The Linux kernel repeats
/// requests after 30 s, and then writes newer data.
const LATE_EFFECT_MAX: Duration = Duration::from_secs(30);

/// Longest latency while a shard has a healthy majority. A leader needs 2 s to detect a hung disk.
const LATENCY_MAX: Duration = Duration::from_secs(4);

/// The name of the shard's long-lived volume.
pub(crate) fn volume_name(scenario: &Scenario, shard: usize) -> String {
    name_in_shard("volume", scenario, shard)
}

/// A name with this prefix that hashes to the shard.
pub(crate) fn name_in_shard(prefix: &str, scenario: &Scenario, shard: usize) -> String {
    names_in_shard(prefix, scenario, shard).next().unwrap_or_default()
}

/// All such names.
pub(crate) fn names_in_shard(
    prefix: &str,
    scenario: &Scenario,
    shard: usize,
) -> impl Iterator<Item = String> {
    let shards = u32::try_from(scenario.shards).ok().and_then(std::num::NonZero::new);
    let shards = shards.expect("a scenario has 1 to 3 shards");
    let names = (scenario.first_name..).map(move |number| format!("{prefix}-{number}"));
    names.filter(move |name| nbd_model::shard_of(name.as_bytes(), shards).0 as usize == shard)
}

/// Attaches a volume at random servers until one accepts. Returns that server's machine too.
pub(crate) async fn attach(
    servers: RangeInclusive<usize>,
    volume: &str,
    timeout: Duration,
    rng: &mut StdRng,
) -> anyhow::Result<(usize, Connection)> {
    let styles = [ReplyStyle::Simple, ReplyStyle::Structured, ReplyStyle::Extended];
    loop {
        let server = rng.random_range(servers.clone());
        let address = Address::Tcp(endpoint(server, NBD).to_string());
        let options = Options {
            replies: styles[rng.random_range(0..styles.len())],
            connect_timeout: Duration::from_secs(5),
            stall_timeout: timeout,
            tls: None,
        };
        match Connection::open(&address, &volume.parse()?, &options).await {
            Ok(connection) => return Ok((server, connection)),
            Err(error) => debug!(volume, server, %error, "attach failed"),
        }
        sleep(Duration::from_millis(rng.random_range(1..100))).await;
    }
}

/// Whether the faults of the scenario can explain a failed request.
pub(crate) fn is_expected_error(scenario: &Scenario, error: &Error) -> bool {
    matches!(error, Error::Lost(_))
        || may_lack_space(scenario) && error.nbd_error() == Some(NbdError::NoSpc)
}

fn may_lack_space(scenario: &Scenario) -> bool {
    scenario.profile == Profile::FullDisks || scenario.has_small_disk() || scenario.shares_disk()
}

/// A client of the one long-lived volume of a shard.
#[derive(Clone)]
pub(crate) struct Client {
    number: usize,
    shard: usize,
    only_writes: bool,
    records: Arc<Records>,
}

impl Client {
    pub(crate) fn new(number: usize, records: Arc<Records>) -> Self {
        Self { number, shard: number % records.scenario.shards, only_writes: false, records }
    }

    /// A client of one further volume, which the history numbers after those of the shards.
    pub(crate) fn of_further_volume(records: Arc<Records>) -> Self {
        let (number, shard) = (records.scenario.clients, records.scenario.shards);
        Self { number, shard, only_writes: false, records }
    }

    pub(crate) async fn random_read(
        &self,
        connection: &Connection,
        rng: &mut StdRng,
    ) -> Result<(), Error> {
        self.read(connection, self.draw_sectors(rng)).await
    }

    /// Whether the client gives up after 2 s, and continues through another server.
    fn gives_up(&self) -> bool {
        let scenario = &self.records.scenario;
        match scenario.profile {
            Profile::Outage | Profile::Incident => scenario.faults == [Fault::CutOffBalancer],
            _ => self.number.is_multiple_of(2),
        }
    }

    async fn attach(&self, rng: &mut StdRng) -> anyhow::Result<(usize, Connection)> {
        let scenario = &self.records.scenario;
        // A node with a fault cannot keep the latency bound for its own clients.
        let use_nodes =
            scenario.faults == [Fault::RemovedNode] || !scenario.has_single_fault() && rng.random();
        let servers = if use_nodes { 1..=scenario.servers() } else { scenario.balancer_machines() };
        let timeout = Duration::from_secs(if self.gives_up() { 2 } else { 3_600 });
        attach(servers, &volume_name(scenario, self.shard), timeout, rng).await
    }

    /// Sends random requests until the work ends.
    pub(crate) async fn work(self, mut rng: StdRng) -> anyhow::Result<()> {
        while !self.records.work_ended.is_cancelled() {
            let (server, connection) = self.attach(&mut rng).await?;
            let mut senders = JoinSet::new();
            for sender in 0..DEPTH {
                let rng = StdRng::from_rng(&mut rng);
                // A hung simulated disk holds a read before the leader starts to time it. The
                // leader therefore needs a write to detect the fault.
                let only_writes = sender == 0 && self.records.scenario.profile == Profile::Outage;
                senders.spawn(Self { only_writes, ..self.clone() }.send_requests(
                    server,
                    connection.clone(),
                    rng,
                ));
            }
            while let Some(result) = senders.join_next().await {
                result??;
            }
        }
        Ok(())
    }

    /// Sends one request after the other, until the work ends or the connection is lost.
    async fn send_requests(
        self,
        server: usize,
        connection: Connection,
        mut rng: StdRng,
    ) -> anyhow::Result<()> {
        let (client, records) = (self.number, &self.records);
        while !records.work_ended.is_cancelled() {
            let start = Instant::now();
            match self.random_request(&connection, &mut rng).await {
                Ok(()) => {}
                Err(Error::Lost(reason)) => {
                    info!(client, server, %reason, "connection lost");
                    let scenario = &records.scenario;
                    // A spliced connection ends with its node. No node fails in a takeover.
                    let is_spliced = scenario.splice && server > scenario.nodes;
                    let is_expected = self.gives_up()
                        || is_spliced && scenario.faults != [Fault::LostSuccessor]
                        || records.disrupted_servers.lock().contains(&server);
                    ensure!(is_expected, "server {server} disconnected client {client}: {reason}");
                    break;
                }
                Err(error) => {
                    ensure!(
                        is_expected_error(&records.scenario, &error),
                        "client {client}: {error}"
                    );
                }
            }
            let latency = start.elapsed();
            ensure!(
                latency <= LATENCY_MAX || records.unavailable_shards.lock().contains(&self.shard),
                "client {client} waited {latency:?} although its shard has a healthy majority"
            );
            // Worlds that grow are long, and get a lighter load.
            let think_time = THINK_TIME_MAX * if records.scenario.grows() { 4 } else { 1 };
            sleep(think_time.mul_f64(rng.random())).await;
        }
        Ok(())
    }

    pub(crate) async fn random_request(
        &self,
        connection: &Connection,
        rng: &mut StdRng,
    ) -> Result<(), Error> {
        let sectors = self.draw_sectors(rng);
        if self.records.writes_ended.is_cancelled() {
            return self.read(connection, sectors).await;
        }
        let (offset, len) = byte_range(&sectors);
        let kind = if self.only_writes { 0 } else { rng.random_range(0..24) };
        // On a full disk, a trim may keep the blocks that it covers only in part.
        let mut optional = None;
        let (command, action) = match kind {
            0..10 => (Command::Write { offset, len }, Action::Write(sectors.clone())),
            10 if may_lack_space(&self.records.scenario) => {
                optional = Some(self.begin(Action::Zero(sectors.clone())));
                (Command::Trim { offset, len }, Action::Zero(trimmed(&sectors, VOLUME_SECTORS)))
            }
            10 => (Command::Trim { offset, len }, Action::Zero(sectors.clone())),
            11 => {
                let command = Command::WriteZeroes { offset, len, no_hole: rng.random() };
                (command, Action::Zero(sectors.clone()))
            }
            12 => return connection.flush().await,
            13 => {
                let command = Command::Cache { offset, len };
                return connection.request(command, Bytes::new(), Vec::new()).await.map(drop);
            }
            14 if connection.attached().allocation_context.is_some() => {
                return connection.block_status(offset, len).await.map(drop);
            }
            _ => return self.read(connection, sectors).await,
        };
        let operation = self.begin(action);
        let mut payload = BytesMut::new();
        if matches!(command, Command::Write { .. }) {
            payload.resize(usize::try_from(len).unwrap_or_default(), 0);
            content::fill(&mut payload, operation.value(), self.stamp(), sectors.start);
        }
        let result = connection.request(command, payload.freeze(), Vec::new()).await;
        // Fencing leaves a completed operation as it is.
        let fence = move |records: &Records| {
            optional.into_iter().chain([operation]).for_each(|it| records.history.lock().fence(it));
        };
        match &result {
            Ok(_) => {
                self.records.history.lock().complete(operation, Vec::new());
                fence(&self.records);
            }
            Err(Error::Lost(_)) => {
                let records = Arc::clone(&self.records);
                tokio::spawn(async move {
                    sleep(LATE_EFFECT_MAX).await;
                    fence(&records);
                });
            }
            // A part of a failed write may have taken effect, but nothing may follow the reply.
            Err(_) => fence(&self.records),
        }
        result.map(drop)
    }

    fn draw_sectors(&self, rng: &mut StdRng) -> Range<u64> {
        let within = if rng.random_bool(0.85) { HOT_SECTORS } else { VOLUME_SECTORS };
        let start = rng.random_range(0..within);
        let longest = match rng.random_range(0..20) {
            0 if self.records.scenario.large_requests => 2_600,
            0 => 400,
            1..=4 => 24,
            5..=9 => 8,
            _ => 3,
        };
        start..(start + rng.random_range(1..=longest)).min(VOLUME_SECTORS)
    }

    async fn read(&self, connection: &Connection, sectors: Range<u64>) -> Result<(), Error> {
        let operation = self.begin(Action::Read(sectors.clone(), Vec::new()));
        let (offset, len) = byte_range(&sectors);
        let bytes = connection.read(offset, len).await?;
        match content::values(&bytes, self.stamp(), sectors.start) {
            Ok(values) => self.records.history.lock().complete(operation, values),
            Err(garbled) => self.records.fail(anyhow!("{garbled}")),
        }
        Ok(())
    }

    /// Reads the whole volume, so that the history shows every lost write.
    pub(crate) async fn read_all(self, mut rng: StdRng) -> anyhow::Result<()> {
        loop {
            let (_, connection) = self.attach(&mut rng).await?;
            match self.read(&connection, 0..VOLUME_SECTORS).await {
                Err(Error::Lost(reason)) => info!(%reason, "connection lost in the final read"),
                result => return Ok(result?),
            }
        }
    }

    fn begin(&self, action: Action) -> OperationId {
        let client = u32::try_from(self.number).unwrap_or_default();
        self.records.history.lock().invoke(client, self.shard, action)
    }

    /// Marks written sectors, so that a read detects data of another volume.
    const fn stamp(&self) -> VolumeId {
        VolumeId(self.shard as u64 + 1)
    }
}

/// The offset and the length of the sectors, in bytes.
pub(crate) const fn byte_range(sectors: &Range<u64>) -> (u64, u64) {
    (sectors.start * SECTOR_BYTES, (sectors.end - sectors.start) * SECTOR_BYTES)
}
