//! Restores that the cluster carries out, as operations.
//!
//! - `request`: checks a request, and chooses its backup.
//! - `record`: the waiting, running and recently ended restores in shard 0.
//! - `runner`: does the work under a lease.
//! - `rollback`: undoes a cancelled restore.

mod record;
mod request;
mod rollback;
mod runner;

use nbd_api::operation::{Operation, OperationKind, OperationState};
use nbd_api::{Timestamp, human};
use nbd_model::EventKind;
use nbd_rpc::v1::Event;

use self::record::{Outcome, Restore, Restores};
pub(crate) use self::request::start;
pub(crate) use self::runner::run;
use crate::background::repositories::HIDDEN_CAUSE;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::state::Api;

/// The open and the recently ended restores that the caller may see.
pub(crate) fn operations(api: &Scope) -> Vec<Operation> {
    let (record, now) = (api.stored::<Restores>(), Timestamp::now());
    let shown = record.all.iter().filter(|it| it.is_visible_to(&api.caller) && !it.is_expired(now));
    shown.map(|restore| operation(api, restore)).collect()
}

/// Ends a restore in the record. Its runner stops when it sees that.
pub(crate) async fn cancel(api: &Scope, id: &str) -> Result<(), ErrorResponse> {
    let cancel = |record: &mut Restores| {
        let found = record.all.iter().find(|it| it.id == id && it.is_visible_to(&api.caller));
        let unknown = || ErrorResponse::not_found(format!("there is no operation {id:?}"));
        let restore = found.cloned().ok_or_else(unknown)?;
        if restore.end.as_ref().is_some_and(|end| end.outcome != Outcome::Cancelled) {
            return Err(ErrorResponse::conflict("the restore has ended already"));
        }
        Ok(record.end(id, Outcome::Cancelled, Timestamp::now()).then_some(restore))
    };
    if let Some(restore) = api.change_stored(cancel).await? {
        let event = Event::of(EventKind::RestoreCancelled, format!("cancelled {id}"));
        api.record(event.of_volume(&restore.volume));
        // The operation says what to do with a volume that stays unfinished.
        if let Err(error) = rollback::run(api, &restore).await {
            tracing::warn!(id, cause = %error.problem().detail, "cannot undo a cancelled restore");
        }
    }
    Ok(())
}

/// The ids of the open restores from a repository.
pub(crate) fn using(api: &Api, repository: &str) -> Vec<String> {
    let record = api.stored::<Restores>();
    record.open().filter(|it| it.repository == repository).map(|it| it.id.clone()).collect()
}

fn operation(api: &Scope, restore: &Restore) -> Operation {
    use OperationState::{Done, Ended, Running};

    let what = format!("{} from {}", human::name(&restore.volume), restore.source());
    let is_project = api.caller.project.is_some();
    let runner = api.peers.holder(&restore.id).filter(|_| restore.end.is_none());
    let (state, message) = match restore.end.as_ref().map(|end| &end.outcome) {
        None if runner.is_some() => (Running, format!("restoring {what}")),
        None => (Running, format!("waiting for a control API to restore {what}")),
        Some(Outcome::Done { saved_as: None }) => (Done, format!("restored {what}")),
        Some(Outcome::Done { saved_as: Some(name) }) => {
            (Done, format!("restored {what}; the snapshot {name} keeps the previous content"))
        }
        Some(Outcome::Failed { cause, is_of_repository }) => {
            let cause = if *is_of_repository && is_project { HIDDEN_CAUSE } else { cause.as_str() };
            (Ended, format!("cannot restore {what}: {cause}"))
        }
        Some(Outcome::Cancelled) => {
            let advice = "if the volume is unfinished, restore it again, roll it back or delete it";
            (Ended, format!("cancelled the restore of {what}; {advice}"))
        }
    };
    let message = match restore.group_advice() {
        Some(advice) if state != Ended => format!("{message}; {advice}"),
        _ => message,
    };
    Operation {
        id: restore.id.clone(),
        kind: OperationKind::Restore,
        state,
        message,
        shard: None,
        progress: runner.as_ref().and_then(|runner| runner::progress(api, &restore.id, runner)),
        node: runner.filter(|_| !is_project),
        cancellable: state == Running,
        reason: None,
    }
}
