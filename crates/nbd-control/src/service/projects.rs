//! Adds up what each project has in all shards. The leaders enforce the quotas.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_api::ProblemType;
use nbd_api::project::ProjectUse;
use nbd_health::cluster::{CallError, Cluster, Route};
use nbd_model::ShardId;
use nbd_model::quota::{Amount, project_of};
use nbd_rpc::v1;
use nbd_service::ByteSize;

use super::problem::ErrorResponse;
use super::state::Api;

/// The projects that have a quota or a volume.
#[derive(Debug, Default)]
pub(crate) struct Projects {
    pub(crate) by_name: BTreeMap<String, ProjectUse>,
    /// The shards that the sums lack.
    pub(crate) failures: Vec<(ShardId, CallError)>,
}

impl Projects {
    pub(crate) fn entry(&mut self, name: &str) -> &mut ProjectUse {
        let unused = || ProjectUse { name: name.to_owned(), ..ProjectUse::default() };
        self.by_name.entry(name.to_owned()).or_insert_with(unused)
    }

    fn count(&mut self, part: &v1::ListedProject) {
        let project = self.entry(&part.name);
        project.provisioned = project.provisioned.saturating_add(part.bytes);
        project.volumes = project.volumes.saturating_add(part.volumes);
        project.used = project.used.saturating_add(part.used);
    }
}

impl Api {
    /// All projects, or `only` one.
    pub(crate) async fn projects(&self, only: Option<&str>) -> Projects {
        let (time, filter) = (self.list_deadline(), only.unwrap_or_default());
        let replies =
            self.cluster.ask_all(|cluster, route| list(cluster, route, time, filter.to_owned()));
        let mut projects = Projects::default();
        for (shard, reply) in replies.await {
            match reply {
                Ok(parts) => parts.iter().for_each(|part| projects.count(part)),
                Err(error) => projects.failures.push((shard, error)),
            }
        }
        for (name, quota) in &self.cluster.map().unwrap_or_default().quotas {
            if only.is_none_or(|only| only == name) {
                let project = projects.entry(name);
                (project.quota, project.max_volumes) = (quota.bytes, quota.volumes);
            }
        }
        projects
    }

    /// Fails if `growth` would not fit now, so that long work is refused before it begins.
    /// Reserves nothing.
    pub(crate) async fn check_quota(
        &self,
        name: &str,
        growth: Amount,
    ) -> Result<(), ErrorResponse> {
        let Some(project) = project_of(name) else { return Ok(()) };
        let quota = self.cluster.map().and_then(|map| map.quotas.get(project).copied());
        let Some(quota) = quota else { return Ok(()) };
        let mut projects = self.projects(Some(project)).await;
        let found = projects.entry(project);
        let present = Amount { bytes: found.provisioned, volumes: found.volumes };
        quota.check(present, growth).map_err(|excess| {
            ErrorResponse::new(ProblemType::LimitReached, excess.describe(project, ByteSize::new))
        })
    }
}

async fn list(
    cluster: Cluster,
    route: Route,
    time: Duration,
    only: String,
) -> Result<Vec<v1::ListedProject>, CallError> {
    let mut projects = Vec::<v1::ListedProject>::new();
    loop {
        let after = projects.last().map(|last| last.name.clone()).unwrap_or_default();
        let request = v1::ListProjectsRequest { target: None, only: only.clone(), after };
        let page = cluster.list_projects(route.clone(), time, request).await?;
        projects.extend(page.projects);
        if !page.more {
            return Ok(projects);
        }
    }
}
