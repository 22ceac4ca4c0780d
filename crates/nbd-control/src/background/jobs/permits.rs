//! Limits the backups that a process makes at once. Each takes about 90 MiB.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::background::Background;

/// A job makes two backups at once, so a slow job leaves a permit to the others of its repository.
const SHARED_PERMITS: usize = 2;

/// The permits of one process.
#[derive(Debug)]
pub(crate) struct State {
    /// One permit for each repository in use, so that one which hangs cannot stop another.
    own: Mutex<BTreeMap<String, Arc<Semaphore>>>,
    shared: Arc<Semaphore>,
}

impl Default for State {
    fn default() -> Self {
        Self { own: Mutex::default(), shared: Arc::new(Semaphore::new(SHARED_PERMITS)) }
    }
}

/// Waits until a backup into `repository` may start. Dropping the result frees its permit.
pub(crate) async fn permit(api: &Background, repository: &str) -> impl Send + use<> {
    let own = {
        let mut all = api.jobs.own.lock();
        all.retain(|_, permit| Arc::strong_count(permit) > 1);
        Arc::clone(all.entry(repository.to_owned()).or_insert_with(|| Semaphore::new(1).into()))
    };
    tokio::select! {
        biased;
        permit = own.acquire_owned() => permit,
        permit = Arc::clone(&api.jobs.shared).acquire_owned() => permit,
    }
}
