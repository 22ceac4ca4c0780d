//! The steps of a backup job. The caller decides their order, and may run several at once.

use nbd_api::{Labels, Volume};
use nbd_api_client::requests;
use nbd_backup::{BackupReport, Job, JobFilter, PruneOptions, Repository};

use super::identity::origin;
use super::incremental::Shared;
use super::{Selected, Selection};
use crate::FailureKind::{NotFound, Unavailable};
use crate::{Call, Failure, ManagedCluster, Outcome};

/// Which volumes a job covers, and which of their backups stay.
#[derive(Debug, Clone, Default)]
pub struct JobRules {
    /// Each backup records this, and `keep` applies only to the job's own. All jobs without a
    /// name count as one unknown job.
    pub job: Job,
    pub labels: Labels,
    pub keep: PruneOptions,
    /// Becomes the maximum age of the backups of each volume that has none.
    pub max_age: Option<String>,
    /// The labels and rules of other jobs. This job deletes no backup that these rules keep.
    pub others: Vec<(Labels, PruneOptions)>,
}

impl JobRules {
    /// What the backups record about the job.
    pub(super) fn named_job(&self) -> Option<&Job> {
        Some(&self.job).filter(|job| !job.name.is_empty())
    }

    /// Selects the backups that the job may delete.
    pub(super) fn filter(&self) -> JobFilter {
        self.named_job().map_or(JobFilter::Unknown, |job| JobFilter::Own(Box::new(job.clone())))
    }

    /// The rules of the other jobs that cover a volume with these labels.
    pub(super) fn also_keep(&self, labels: &Labels) -> Vec<PruneOptions> {
        let covers = |wanted: &Labels| wanted.iter().all(|(name, it)| labels.get(name) == Some(it));
        let others = self.others.iter().filter(|(wanted, _)| covers(wanted));
        others.map(|(_, keep)| keep.clone()).collect()
    }
}

/// How the backup of one volume has ended.
#[derive(Debug)]
pub enum Attempt {
    Saved {
        report: Box<BackupReport>,
        /// The result of deleting older backups.
        pruned: Result<(), Failure>,
    },
    /// The volume was deleted or renamed.
    Gone,
    Failed(Failure),
    /// The repository or the cluster does not answer, so other volumes would fail too.
    Outage(Failure),
}

/// The volumes that have left a job, and the result of recording and expiring the deleted ones.
pub type Recorded = (Option<Vec<Volume>>, Result<(), Failure>);

/// The backups of one run. Give each call its own cluster, to follow and cancel it separately.
#[derive(Debug)]
pub struct JobBackups<'a> {
    shared: Shared<'a>,
    labels: &'a Labels,
}

impl<'a> JobBackups<'a> {
    /// All locks get the [holder](Repository::with_holder) of `repository`.
    pub fn begin<'b>(
        repository: &'a Repository,
        rules: &'a JobRules,
        cluster: &'b ManagedCluster,
    ) -> Call<'b, Self>
    where
        'a: 'b,
    {
        cluster.progress.call(async move {
            let shared = Shared::new(repository, Some(&rules.keep), Some(rules), cluster).await?;
            Ok(Self { shared, labels: &rules.labels })
        })
    }

    /// Backs up the present content of a volume, and prunes it. Only a cancellation is an error.
    pub fn save<'b>(
        &'b self,
        volume: &'b Volume,
        cluster: &'b ManagedCluster,
    ) -> Call<'b, Attempt> {
        cluster.progress.call(async move {
            let name = &volume.name;
            // With its name in the selection, an unfit volume fails instead of being left out.
            let selection = Selection { names: vec![name.clone()], labels: Vec::new() };
            let mut run = self.shared.run(&selection, cluster);
            let result = run.save(Selected { volume: volume.clone(), snapshot: None }).await;
            let failure = match (run.reports.pop(), result) {
                (Some(report), result) if report.backup.origin() == Some(&origin(volume)) => {
                    let allowed = run.failed.check("the store refuses to delete old backups");
                    let (report, pruned) = (Box::new(report), result.and(allowed));
                    return Ok(Attempt::Saved { report, pruned });
                }
                (None, Err(failure)) => failure,
                _ => return Ok(Attempt::Gone),
            };
            if failure.kind() == Unavailable {
                let repository = Some(self.shared.repository);
                let added = cluster.add_failure(&mut run.failed, name, failure.clone(), repository);
                return Ok(added.await.map_or_else(Attempt::Outage, |()| Attempt::Failed(failure)));
            }
            let found = cluster.send(requests::volume(name).once()).await;
            if found.is_err_and(|it| it.kind() == NotFound) {
                return Ok(Attempt::Gone);
            }
            run.failed.report(name, &failure, &cluster.progress);
            Ok(Attempt::Failed(failure))
        })
    }

    /// Backs up all `volumes` as of one instant, and prunes them. The outcome has a report for each
    /// volume, in their order, and the result of deleting older backups.
    pub fn save_together<'b>(
        &'b self,
        volumes: &'b [Volume],
        cluster: &'b ManagedCluster,
    ) -> Call<'b, Outcome<BackupReport>> {
        let names = volumes.iter().map(|volume| volume.name.clone()).collect();
        let selected =
            volumes.iter().cloned().map(|volume| Selected { volume, snapshot: None }).collect();
        cluster.progress.call(async move {
            let selection = Selection { names, labels: Vec::new() };
            let mut run = self.shared.run(&selection, cluster);
            let result = match run.save_together(selected).await {
                Err(failure) if run.reports.is_empty() => return Err(failure),
                result => result.and_then(|()| run.failed.check("cannot delete old backups")),
            };
            Ok(Outcome { done: run.reports, result })
        })
    }

    /// Records which volumes are gone, and lets their backups expire if the rules say so.
    ///
    /// Also returns the volumes that have left the job, unless a shard is silent. Each of them
    /// `is_uncovered`, and has a name that the job has backed up. These backups do not expire.
    pub fn record_deletions<'b>(
        &'b self,
        is_uncovered: &'b (dyn Fn(&Volume) -> bool + Sync),
        cluster: &'b ManagedCluster,
    ) -> Call<'b, Recorded> {
        cluster.progress.call(async move {
            let labels = Vec::from_iter(self.labels.clone());
            let selection = Selection { names: Vec::new(), labels };
            let mut run = self.shared.run(&selection, cluster);
            let recorded = run.record_deletions(is_uncovered).await;
            let pruned = run.failed.check("cannot delete the expired backups of deleted volumes");
            Ok((run.left, recorded.and(pruned)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{JobFilter, JobRules, Labels, PruneOptions};

    #[test]
    fn a_job_without_a_name_is_unknown_and_respects_the_others() {
        let tier = |name: &str| Labels::from([("tier".to_owned(), name.to_owned())]);
        let last = |keep_last| PruneOptions { keep_last, ..PruneOptions::default() };
        let others = vec![(tier("gold"), last(2)), (tier("tin"), last(3))];
        let rules = JobRules { keep: last(1), others, ..JobRules::default() };
        assert!(rules.named_job().is_none() && matches!(rules.filter(), JobFilter::Unknown));
        assert!(rules.also_keep(&tier("gold")).iter().map(|it| it.keep_last).eq([2]));
    }
}
