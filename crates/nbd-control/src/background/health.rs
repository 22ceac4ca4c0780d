//! The health of the cluster, for requests and for notifications.

use std::time::Duration;

use nbd_api::{ClusterHealth, Plan};
use nbd_health::cluster::CallError;
use nbd_health::overview::placement::fetch_plan;
use nbd_health::overview::{AccessView, Overview};
use nbd_model::ObstacleKind;

use super::{Background, jobs, notifications, repositories};
use crate::service::sealing;
use crate::service::state::Api;

use crate::tokens::Tokens;

impl Background {
    pub(crate) async fn cluster_health(&self) -> ClusterHealth {
        let mut overview = survey(self, self.list_deadline()).await;
        overview.ask_families(&self.cluster).await;
        overview.health()
    }
}

/// Collects all that health needs. The control APIs are asked at the same time as the nodes, so
/// a dead machine delays the answer only once.
pub(crate) async fn survey(api: &Background, time: Duration) -> Overview {
    let (mut overview, access) = tokio::join!(Overview::with_plan(&api.cluster, time), access(api));
    overview.own_tls = api.cluster.id_search().cluster().security().status();
    overview.token_file_error = api.tokens.as_ref().and_then(Tokens::reload_error);
    let recorded = api.access_record().map(|record| record.tokens()).unwrap_or_default();
    overview.has_project_tokens = api.tokens.as_ref().is_some_and(Tokens::has_projects)
        || recorded.iter().any(|token| token.project.is_some());
    overview.of_records = [
        jobs::warnings(api),
        repositories::warnings(api),
        notifications::warnings(api),
        sealing::warnings(api),
        api.records.warnings(),
    ]
    .concat();
    overview.lacks_token_file = !api.uses_tokens();
    overview.access = access;
    api.removal.learn_from(&overview).await;
    overview.removed_from = api.removal.is_known().then(|| api.cluster.config().name().to_string());
    overview.explain_plan();
    if let Some(volumes) = jobs::watched(api) {
        overview.defer_to_jobs(&api.cluster, volumes, time).await;
    }
    overview
}

/// The plan. While it waits for a silent node, it has the advice of health.
pub(crate) async fn plan(api: &Api) -> Result<Plan, CallError> {
    let time = api.list_deadline();
    let plan = fetch_plan(&api.cluster, time).await?;
    if !plan.obstacles.iter().any(|it| it.kind.parse() == Ok(ObstacleKind::MayReturn)) {
        return Ok(plan);
    }
    let (mut overview, access) = tokio::join!(Overview::of_all(&api.cluster, time), access(api));
    (overview.plan, overview.access) = (Some(plan.clone()), access);
    overview.explain_plan();
    Ok(overview.plan.unwrap_or(plan))
}

async fn access(api: &Api) -> Option<AccessView> {
    let record = api.access_record()?;
    Some(AccessView {
        revocation_number: record.revocation_number(),
        rotation: record.rotation_step(),
        has_bundle: record.has_bundle(),
        is_almost_full: record.is_almost_full(),
        expiring_clients: record.expiring_clients(),
        machines: api.control_processes().await,
    })
}
