//! Keeps the journal in shard 0, or in memory while that is impossible.

use nbd_model::EventKind;
use nbd_notify::{Journal, Problem};
use nbd_rpc::v1::Event;
use tracing::debug;

use super::{Notifications, has_receivers};
use crate::background::Background;

/// The journal of a control API that sends by itself.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Unsaved {
    /// The stored journal from which `own` was copied.
    base: Journal,
    own: Journal,
}

/// The revisions of one journal mean nothing in the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Stored,
    Memory,
}

pub(super) fn read<T>(api: &Background, look: impl FnOnce(&Journal, Place) -> T) -> T {
    match &*api.notifications.unsaved.lock() {
        Some(unsaved) => look(&unsaved.own, Place::Memory),
        None => look(&api.stored::<Notifications>().journal, Place::Stored),
    }
}

pub(super) fn place(api: &Background) -> Place {
    read(api, |_, place| place)
}

/// Never fails, because a message must also get out if shard 0 has no leader or no space.
pub(super) async fn change(api: &Background, edit: impl Fn(&mut Journal) + Send + Sync) {
    let base = read(api, |journal, _| journal.clone());
    let mut own = base.clone();
    edit(&mut own);
    if own == base || (place(api) == Place::Stored && store(api, &edit).await) {
        return;
    }
    if has_receivers(api) {
        let mut unsaved = api.notifications.unsaved.lock();
        edit(&mut unsaved.get_or_insert_with(|| Unsaved { own: base.clone(), base }).own);
    }
}

/// Returns to the stored journal, if that can be written again.
pub(super) async fn save(api: &Background) {
    let unsaved = api.notifications.unsaved.lock().clone();
    let Some(saved) = unsaved else { return };
    if store(api, |journal| journal.merge(&saved.base, &saved.own)).await {
        api.notifications.unsaved.lock().take_if(|unsaved| *unsaved == saved);
    }
}

/// Returns whether it has succeeded. Only one write makes a given change, so its event is unique.
async fn store(api: &Background, edit: impl Fn(&mut Journal) + Send + Sync) -> bool {
    if !api.peers.has_leader() {
        return false;
    }
    let write = api.change_stored(|record: &mut Notifications| {
        let before = record.journal.clone();
        edit(&mut record.journal);
        Ok((before, record.journal.clone()))
    });
    match write.await {
        Ok((before, after)) => {
            record_events(api, &before, &after);
            true
        }
        Err(error) => {
            debug!(?error, "cannot store the state of notifications");
            false
        }
    }
}

fn record_events(api: &Background, before: &Journal, after: &Journal) {
    let record = |problem: &Problem, event: Event| {
        api.record_as(String::new(), event.of_node(problem.id.node.as_deref().unwrap_or_default()));
    };
    // Nodes already record what changes the status of a shard.
    let is_warning = |problem: &&Problem| !problem.id.is_status();
    let has_ended = |problem: &&Problem| after.open().all(|open| open.id != problem.id);
    for problem in before.open().filter(is_warning).filter(has_ended) {
        record(problem, Event::of(EventKind::WarningEnded, format!("ended: {}", problem.message)));
    }
    let is_news = |it: &&Problem| before.open().all(|old| old.id != it.id || it.is_news_after(old));
    for problem in after.open().filter(is_warning).filter(is_news) {
        record(problem, Event::of(EventKind::WarningBegan, &problem.message).warning());
    }
}
