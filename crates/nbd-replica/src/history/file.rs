//! The file `history` in a data directory.
//!
//! ```text
//! each record: | length u32 | CRC32C u32 | HistoryRecord |
//! ```
//!
//! New records are appended without a flush, which would compete with the log. Reading ends at the
//! first damaged record. The file is written again at each start, and when it has grown enough.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nbd_log::io::{Disk, DiskFile, OpenMode};
use nbd_model::checksum::crc32c;
use nbd_model::input::Input;
use nbd_model::limits::to_usize;
use nbd_rpc::v1;
use nbd_rpc::v1::history_record::Content;
use nbd_service::workers::run_blocking;
use prost::Message as _;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::History;

const FILE: &str = "history";
const UNFINISHED_FILE: &str = "history.new";

/// The file is written again when this much was appended.
const APPENDED_BYTES_MAX: u64 = 2 << 20;

/// More than the limits of the records allow.
const FILE_BYTES_MAX: usize = 32 << 20;

/// A fuller disk needs its space for the volumes. The neighbours still get the records.
const FREE_BYTES_MIN: u64 = 64 << 20;

const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// After an error, each attempt writes the whole file.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// A hung disk delays the stop of the node by at most this long.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Owns the file. All methods except [`Self::run`] block.
pub(crate) struct HistoryFile {
    disk: Arc<dyn Disk>,
    history: History,
    /// The file, its length, and the length at which it is written again.
    open: Option<(Arc<dyn DiskFile>, u64, u64)>,
    has_warned: bool,
}

fn encode(records: impl IntoIterator<Item = Content>) -> Vec<u8> {
    let mut out = Vec::new();
    for content in records {
        let body = v1::HistoryRecord { content: Some(content) }.encode_to_vec();
        out.extend(u32::try_from(body.len()).expect("records are bounded").to_le_bytes());
        out.extend(crc32c(&body).to_le_bytes());
        out.extend(body);
    }
    out
}

fn take_record(rest: &mut Input<'_>) -> Option<Content> {
    let (length, checksum) = (rest.u32()?, rest.u32()?);
    let body = rest.take(length as usize).filter(|body| crc32c(body) == checksum)?;
    v1::HistoryRecord::decode(body).ok()?.content
}

impl HistoryFile {
    /// Adds the stored records to `history`.
    pub(crate) fn load(disk: Arc<dyn Disk>, history: History) -> Self {
        let file = Self { disk, history, open: None, has_warned: false };
        let bytes = file.read().unwrap_or_else(|error| {
            warn!(%error, "cannot read the file history: this node lacks its earlier events");
            Vec::new()
        });
        let mut rest = Input(&bytes);
        while let Some(content) = take_record(&mut rest) {
            file.history.with_state(|state| state.records.add(content));
        }
        if !rest.0.is_empty() {
            info!(bytes = rest.0.len(), "dropped the damaged end of the file history");
        }
        file
    }

    fn read(&self) -> io::Result<Vec<u8>> {
        if !self.disk.exists(FILE)? {
            return Ok(Vec::new());
        }
        let file = self.disk.open(FILE, OpenMode::Existing)?;
        let mut bytes = vec![0; to_usize(file.len()?).min(FILE_BYTES_MAX)];
        file.read_exact_at(&mut bytes, 0).map(|()| bytes)
    }

    /// Saves new records until `stop`, and then once more.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut is_last = false;
        while !is_last {
            let pause =
                if self.open.is_none() && self.has_warned { RETRY_INTERVAL } else { SAVE_INTERVAL };
            is_last = stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none();
            if self.history.with_state(|state| state.unsaved.as_ref().is_some_and(Vec::is_empty)) {
                continue;
            }
            let late = async {
                stop.cancelled().await;
                tokio::time::sleep(LAST_SAVE_TIMEOUT).await;
            };
            self = tokio::select! {
                saved = run_blocking(move || self.saved()) => saved,
                () = late => return,
            };
        }
    }

    fn saved(mut self) -> Self {
        let Err(error) = self.save() else { return self };
        self.history.with_state(|state| state.unsaved = None);
        if !std::mem::replace(&mut self.has_warned, true) {
            warn!(%error, "cannot write the file history: a restart loses the newest events");
        }
        self
    }

    fn save(&mut self) -> io::Result<()> {
        if self.disk.space_available()? < FREE_BYTES_MIN {
            return Ok(());
        }
        let open = self.open.take().filter(|(_, length, limit)| length < limit);
        let (unsaved, all) = self.history.with_state(|state| {
            let unsaved = state.unsaved.replace(Vec::new()).filter(|_| open.is_some());
            let all = unsaved.is_none().then(|| state.records.clone());
            (unsaved.unwrap_or_default(), all)
        });
        let (is_whole, records) =
            (all.is_some(), all.map_or_else(|| encode(unsaved), |all| encode(all.all())));
        let added = records.len() as u64;
        if let Some((file, length, limit)) = open.filter(|_| !is_whole) {
            file.write_at(&records, length)?;
            self.open = Some((file, length + added, limit));
            return Ok(());
        }
        let file = self.disk.open(UNFINISHED_FILE, OpenMode::CreateOrOpen)?;
        file.set_len(0)?;
        file.write_at(&records, 0)?;
        file.sync()?;
        self.disk.rename(UNFINISHED_FILE, FILE)?;
        self.open = Some((file, added, added + APPENDED_BYTES_MAX));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use nbd_log::io::FileDisk;

    use super::super::records::tests::{event, sample};
    use super::*;

    fn start(directory: &tempfile::TempDir) -> HistoryFile {
        let disk = Arc::new(FileDisk::open(directory.path()).unwrap());
        HistoryFile::load(disk, History::new("a".parse().unwrap()))
    }

    fn add(file: &mut HistoryFile, records: impl IntoIterator<Item = Content>) {
        records.into_iter().for_each(|it| file.history.with_state(|state| state.add_own(it)));
        file.save().unwrap();
    }

    fn content(file: &HistoryFile) -> Vec<Content> {
        file.history.with_state(|state| state.records.all().collect())
    }

    #[test]
    fn a_restart_keeps_all_records_before_a_torn_one() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = start(&directory);
        add(&mut file, [event(1, "v"), sample("a", 0, 1)]);
        add(&mut file, [sample("a", 1, 1), sample("b", 1, 1)]);
        let whole = content(&file);
        add(&mut file, [event(2, "v")]);
        assert_eq!(content(&start(&directory)), content(&file));

        let (stored, length, _) = file.open.unwrap();
        stored.set_len(length - 1).unwrap();
        let mut file = start(&directory);
        assert_eq!(content(&file), whole);
        add(&mut file, [event(3, "v")]);
        assert_eq!(content(&start(&directory)).len(), whole.len() + 1);
    }

    #[test]
    fn the_file_stays_bounded() {
        let directory = tempfile::tempdir().unwrap();
        let (mut file, name) = (start(&directory), "v".repeat(4096));
        for round in 0..30 {
            add(&mut file, (0..1000).map(|number| event(round * 1000 + number, &name)));
            assert!(std::fs::metadata(directory.path().join(FILE)).unwrap().len() < 6 << 20);
        }
    }
}
