//! Limits the backups that a process makes at once. Each takes about 90 MiB.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::background::Background;

/// A job makes two backups at once, so one slow job leaves a place to the others of its repository.
const SHARED_PLACES: usize = 2;

/// The places of one process.
#[derive(Debug)]
pub(crate) struct State {
    /// One place for each repository in use, so that one which hangs cannot stop another.
    own: Mutex<BTreeMap<String, Arc<Semaphore>>>,
    shared: Arc<Semaphore>,
}

impl Default for State {
    fn default() -> Self {
        Self { own: Mutex::default(), shared: Arc::new(Semaphore::new(SHARED_PLACES)) }
    }
}

/// Waits until a backup into `repository` may start. Dropping the result frees its place.
pub(crate) async fn place(api: &Background, repository: &str) -> impl Send + use<> {
    let own = {
        let mut all = api.jobs.own.lock();
        all.retain(|_, place| Arc::strong_count(place) > 1);
        Arc::clone(all.entry(repository.to_owned()).or_insert_with(|| Semaphore::new(1).into()))
    };
    tokio::select! {
        biased;
        place = own.acquire_owned() => place,
        place = Arc::clone(&api.jobs.shared).acquire_owned() => place,
    }
}
