//! Adds backups and restores to the operations that the state of the cluster shows.

use nbd_api::Operation;
use nbd_health::operations::OperationId;

use super::repositories::requested;
use super::{jobs, restores};
use crate::service::operations::fetch_operation;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;

/// The backups and restores that the caller may see, also those that have ended recently.
pub(crate) fn recorded(api: &Scope) -> impl Iterator<Item = Operation> + use<> {
    [jobs::operations(api), requested::operations(api), restores::operations(api)]
        .into_iter()
        .flatten()
}

/// The current state of any operation.
pub(crate) async fn find_operation(api: &Scope, id: &str) -> Result<Operation, ErrorResponse> {
    let find = || recorded(api).find(|operation| operation.id == id);
    if id.parse::<OperationId>().is_err() && find().is_none() {
        // Another control API may have started it a moment ago, or this one has just started.
        api.cluster.maps().ask_all().await;
    }
    match find() {
        Some(operation) => Ok(operation),
        None => Ok(fetch_operation(api, id).await?.1),
    }
}
