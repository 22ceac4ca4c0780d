//! Sends a change that takes effect only once, even if the user repeats the command after a lost
//! response.
//!
//! The request gets a random idempotency key. If its outcome is unknown, the key is saved in the
//! user's state directory. A repeated command finds the file and sends the same key.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_128;

use crate::api::{ApiResponse, Client, Url};
use crate::copy::state_directory;
use crate::failure::{Failure, UNAVAILABLE};

/// Posts `body` with `key`, or else with a key of its own. The same request counts as a repetition
/// for the time `repeated_within` after a lost response.
pub(crate) fn post(
    client: &Client,
    url: &Url,
    body: &impl Serialize,
    key: Option<&str>,
    repeated_within: Duration,
) -> Result<ApiResponse, Failure> {
    if key.is_some() {
        return client.create(url, body, key);
    }
    // If the body cannot be encoded, the request fails below.
    let json = serde_json::to_string(body).unwrap_or_default();
    let hash = xxh3_128(format!("{}{}\0{json}", client.settings().server, url.text()).as_bytes());
    let file = state_directory().ok().map(|directory| directory.join(format!("key-{hash:032x}")));
    let saved = file.as_deref().and_then(|file| load(file, repeated_within));
    let key = format!("{:032x}", saved.unwrap_or_else(rand::random));
    match client.create(url, body, Some(&key)) {
        Err(failure) if failure.code() == UNAVAILABLE => {
            // The first failure starts the time, so that a periodic job cannot extend it forever.
            let is_saved = saved.is_some() || file.is_some_and(|file| save(&file, &key).is_ok());
            Err(failure.hint(match is_saved {
                true => "repeat the command: it takes effect only once".to_owned(),
                false => format!("repeat the command with --key {key}"),
            }))
        }
        response => {
            // A leftover file expires.
            let _ = file.map(fs::remove_file);
            response
        }
    }
}

/// Reads a key. Returns `None` if the file is missing, damaged or older than `age_max`.
fn load(file: &Path, age_max: Duration) -> Option<u128> {
    let age = fs::metadata(file).and_then(|about| about.modified()).ok()?.elapsed();
    if age.is_ok_and(|age| age > age_max) {
        return None;
    }
    u128::from_str_radix(&fs::read_to_string(file).ok()?, 16).ok()
}

fn save(file: &Path, key: &str) -> std::io::Result<()> {
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory)?;
    }
    fs::write(file, key)
}
