//! Sends a change that takes effect only once, even if the user repeats the command after a lost
//! response.
//!
//! The request gets a random idempotency key. The key stays in the user's state directory until
//! the outcome is known, even if the user interrupts the command. A repeated command finds the file
//! and sends the same key.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_128;

use crate::api::{Client, Reply, Request};
use crate::failure::{CONFLICT, FAILED, Failure, NOT_FOUND, UNAVAILABLE};
use crate::user_dirs::state_directory;

/// Sends `request` with `key`, or else with a key of its own. The same request counts as a
/// repetition for the time `repeated_within` after a lost response.
pub(crate) fn post<T>(
    client: &Client,
    request: impl Fn(Option<&str>) -> Request<T>,
    key: Option<&str>,
    repeated_within: Duration,
) -> Result<Reply<T>, Failure> {
    if key.is_some() {
        return client.send(&request(key));
    }
    let plain = request(None);
    let (server, url) = (&client.settings().server, plain.url().text());
    let hash = xxh3_128(format!("{server}{url}\0{}", plain.body()).as_bytes());
    let path = state_directory().ok().map(|directory| directory.join(format!("key-{hash:032x}")));
    let saved = path.and_then(|path| SavedKey::open(path, repeated_within));
    let key = format!("{:032x}", saved.as_ref().map_or_else(rand::random, |saved| saved.key));
    let response = client.send(&request(Some(&key)));
    let hint = match saved {
        Some(_) => "repeat the command: it takes effect only once".to_owned(),
        None => format!("repeat the command with --key {key}"),
    };
    if let Some(saved) = saved {
        saved.close(response.as_ref().err());
    }
    response.map_err(|failure| match failure.code() {
        UNAVAILABLE => failure.hint(hint),
        _ => failure,
    })
}

/// The key of a request whose outcome is unknown.
struct SavedKey {
    key: u128,
    /// Whether an earlier command has saved the key.
    is_repeated: bool,
    path: PathBuf,
    /// Two commands that run at the same time are two requests, so they must not share the key.
    _lock: File,
}

impl SavedKey {
    /// Reads the key at `path`, or saves a new one if it is missing, damaged or older than
    /// `age_max`. Returns `None` if the file is unusable, or belongs to a running command.
    fn open(path: PathBuf, age_max: Duration) -> Option<Self> {
        fs::create_dir_all(path.parent()?).ok()?;
        let file = File::options().read(true).append(true).create(true).open(&path).ok()?;
        file.try_lock().ok()?;
        // The previous owner of the lock may have removed the file.
        let about = file.metadata().ok().filter(|about| about.nlink() > 0)?;
        // The first attempt starts the time, so that a periodic job cannot extend it forever.
        let is_expired = about.modified().ok()?.elapsed().is_ok_and(|age| age > age_max);
        let text = io::read_to_string(&file).ok().filter(|_| !is_expired);
        let earlier = text.and_then(|text| u128::from_str_radix(&text, 16).ok());
        let key = earlier.unwrap_or_else(rand::random);
        if earlier.is_none() {
            file.set_len(0).ok()?;
            (&file).write_all(format!("{key:032x}").as_bytes()).ok()?;
        }
        Some(Self { key, is_repeated: earlier.is_some(), path, _lock: file })
    }

    /// Removes the file if the outcome of the request is known now.
    fn close(self, failure: Option<&Failure>) {
        let is_known = match failure.map(Failure::code) {
            None | Some(CONFLICT | NOT_FOUND) => true,
            Some(UNAVAILABLE | FAILED) => false,
            // A refused token, for example, says nothing about an earlier attempt.
            Some(_) => !self.is_repeated,
        };
        if is_known {
            // A leftover file expires.
            let _ = fs::remove_file(&self.path);
        }
    }
}
