//! A writer that tracks the allowed versions of each sector.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use nbd_proto::Command;
use nbd_testkit::NbdClient;
use nbd_testkit::is_zero;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The model tracks sectors, because they are the unit of consistency.
const SECTOR: usize = 512;

/// Size of each writer's volume.
pub(crate) const VOLUME_BYTES: usize = 8 << 20;

const SECTORS: usize = VOLUME_BYTES / SECTOR;

/// Requests kept in flight.
const DEPTH: usize = 16;

/// The version of an unwritten, trimmed or zeroed sector. Zeroes carry no version number, so these
/// cases are indistinguishable.
const ZERO: u64 = 0;

/// The versions that one sector may hold.
#[derive(Debug, Clone, Default)]
struct Sector {
    /// The number and resulting version of the last acknowledged change.
    acknowledged: (u64, u64),
    /// Unacknowledged changes that are later than `acknowledged` or concurrent with it.
    unacknowledged: Vec<(u64, u64)>,
}

/// An in-flight change.
#[derive(Debug)]
struct Change {
    number: u64,
    first: usize,
    end: usize,
    version: u64,
}

/// One client and the expected content of its volume.
#[derive(Debug)]
pub(crate) struct Writer {
    number: u64,
    rng: StdRng,
    sectors: Vec<Sector>,
    next_change: u64,
}

impl Writer {
    pub(crate) fn new(number: u64, seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        Self { number, rng, sectors: vec![Sector::default(); SECTORS], next_change: 1 }
    }

    pub(crate) fn volume(&self) -> String {
        format!("crash-{}", self.number)
    }

    /// Writes until stopped or disconnected, and returns the number of acknowledged changes.
    /// In-flight requests never overlap, because the result would be undefined.
    pub(crate) fn run(&mut self, mut client: NbdClient, stop: &AtomicBool) -> u64 {
        let mut in_flight: HashMap<u64, Change> = HashMap::new();
        let mut acknowledged = 0;
        while !stop.load(Ordering::Relaxed) {
            while in_flight.len() < DEPTH {
                let Some((cookie, change)) = self.send(&mut client, &in_flight) else { break };
                match cookie {
                    Some(cookie) => drop(in_flight.insert(cookie, change)),
                    None => return acknowledged,
                }
            }
            let Ok((cookie, outcome)) = client.receive() else { break };
            let change = in_flight.remove(&cookie).expect("a reply to a request");
            assert!(outcome.is_ok(), "{change:?} failed: {outcome:?}");
            acknowledged += 1;
            for sector in &mut self.sectors[change.first..change.end] {
                sector.unacknowledged.retain(|(number, _)| *number > change.number);
                sector.acknowledged = (change.number, change.version);
            }
        }
        acknowledged
    }

    /// Sends a random change and returns it with its cookie. Returns `None` if it would overlap an
    /// in-flight change. The cookie is `None` if the connection is lost.
    fn send(
        &mut self,
        client: &mut NbdClient,
        in_flight: &HashMap<u64, Change>,
    ) -> Option<(Option<u64>, Change)> {
        let sectors = match self.rng.random_range(0..10) {
            0..5 => 8,
            5..7 => self.rng.random_range(1..=24),
            7..9 => self.rng.random_range(1..=256),
            _ => self.rng.random_range(1..=2560),
        };
        let aligned = self.rng.random_bool(0.6);
        let mut first = self.rng.random_range(0..SECTORS - sectors);
        if aligned {
            first -= first % 8;
        }
        let end = first + sectors;
        if in_flight.values().any(|change| first < change.end && change.first < end) {
            return None;
        }
        let number = self.next_change;
        self.next_change += 1;
        let (offset, len) = ((first * SECTOR) as u64, (sectors * SECTOR) as u64);
        let kind = self.rng.random_range(0..12);
        let version = if kind < 10 { number } else { ZERO };
        let change = Change { number, first, end, version };
        let sent = match kind {
            0..10 => {
                client.send(&Command::Write { offset, len }, &self.content(first, end, number))
            }
            10 => client.send(&Command::Trim { offset, len }, &[]),
            _ => {
                let no_hole = self.rng.random();
                client.send(&Command::WriteZeroes { offset, len, no_hole }, &[])
            }
        };
        for sector in &mut self.sectors[change.first..change.end] {
            sector.unacknowledged.push((number, version));
        }
        Some((sent.ok(), change))
    }

    /// Fills each sector with a repeated stamp of its location and version.
    fn content(&self, first: usize, end: usize, version: u64) -> Vec<u8> {
        let mut bytes = Vec::with_capacity((end - first) * SECTOR);
        for sector in first..end {
            let stamp = self.stamp(sector, version);
            bytes.extend_from_slice(&stamp.repeat(SECTOR / stamp.len()));
        }
        bytes
    }

    fn stamp(&self, sector: usize, version: u64) -> [u8; 16] {
        let index = (self.number << 32) | sector as u64;
        let mut stamp = [0; 16];
        stamp[..8].copy_from_slice(&(index ^ 0x5eed_0000_0000_0000).to_le_bytes());
        stamp[8..].copy_from_slice(&version.to_le_bytes());
        stamp
    }

    /// Checks the whole volume against the model. The versions read become the new baseline.
    pub(crate) fn verify(&mut self, client: &mut NbdClient, when: &str) {
        const STEP: usize = 1 << 20;
        for at in (0..VOLUME_BYTES).step_by(STEP) {
            let bytes = client.read(at as u64, STEP).expect("read");
            for (index, content) in bytes.chunks_exact(SECTOR).enumerate() {
                self.verify_sector(at / SECTOR + index, content, when);
            }
        }
    }

    fn verify_sector(&mut self, index: usize, content: &[u8], when: &str) {
        let version = self.version(index, content).unwrap_or_else(|| {
            panic!("{when}: sector {index} of {} is torn or foreign", self.volume())
        });
        let sector = &self.sectors[index];
        let allowed = sector.acknowledged.1 == version
            || sector.unacknowledged.iter().any(|(_, unacknowledged)| *unacknowledged == version);
        assert!(
            allowed,
            "{when}: sector {index} of {} holds version {version}, not one of {sector:?}",
            self.volume()
        );
        let number = if version == ZERO { self.next_change } else { version };
        self.sectors[index] =
            Sector { acknowledged: (number, version), unacknowledged: Vec::new() };
    }

    /// Decodes a sector's version. Returns `None` if the sector is torn or misplaced.
    fn version(&self, index: usize, content: &[u8]) -> Option<u64> {
        if is_zero(content) {
            return Some(ZERO);
        }
        let version = u64::from_le_bytes(content[8..16].try_into().expect("8 bytes"));
        let stamp = self.stamp(index, version);
        (content == stamp.repeat(SECTOR / stamp.len())).then_some(version)
    }
}
