//! The ages of backups and standby copies, and the warnings for old and incomplete ones.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use nbd_api::command::Command;
use nbd_api::copies::NO_BACKUP_LABEL;
use nbd_api::time::from_millis;
use nbd_api::{CopyAges, CopyKind, FillKind, HealthWarning, LastCopy, WarningKind, human};
use nbd_rpc::v1;

use super::{Overview, warning};
use crate::cluster::{Cluster, fan_out};

/// The volumes that a warning names for programs.
const NAMED_MAX: usize = 10;

impl Overview {
    /// Leaves the warnings about the backups of these volumes to their jobs. Only a shard with
    /// overdue backups is asked again.
    pub async fn defer_to_jobs(&mut self, cluster: &Cluster, jobs: v1::JobVolumes, time: Duration) {
        let is_late = |it: &v1::CopyAges| it.kind == CopyKind::Backup.as_str() && it.overdue > 0;
        let late = self.answering().filter(|(_, reply)| reply.copies.iter().any(is_late));
        let late = Vec::from_iter(late.map(|(shard, _)| shard));
        let request =
            v1::GetShardRequest { without_allocated: true, of_jobs: Some(jobs), ..<_>::default() };
        let replies = fan_out(late, |shard| {
            let (cluster, request) = (cluster.clone(), request.clone());
            async move { (shard, cluster.get_shard(shard, time, request).await) }
        });
        for (shard, reply) in replies.await {
            if let (Some(Ok(known)), Ok(reply)) = (self.shards.get_mut(&shard), reply) {
                known.copies = reply.copies;
            }
        }
    }

    fn copy_reports(&self, kind: CopyKind) -> impl Iterator<Item = &v1::CopyAges> {
        let reports = self.answering().flat_map(|(_, reply)| &reply.copies);
        reports.filter(move |report| report.kind == kind.as_str())
    }

    pub(in crate::overview) fn never_backed_up(&self) -> u64 {
        let all: u64 = self.answering().map(|(_, reply)| reply.volumes).sum();
        all.saturating_sub(self.copy_reports(CopyKind::Backup).map(|it| it.volumes).sum())
    }

    /// Merges the reports of the shards. Omits a kind that no volume has.
    pub(in crate::overview) fn copies(&self) -> Vec<CopyAges> {
        let of_kind = |kind: CopyKind| {
            let mut all = CopyAges { kind, volumes: 0, overdue: 0, oldest: Vec::new() };
            for report in self.copy_reports(kind) {
                all.volumes += report.volumes;
                all.overdue += report.overdue;
                all.oldest.extend(report.listed.iter().map(|copy| LastCopy {
                    volume: copy.volume.clone(),
                    taken: from_millis(copy.taken_ms).unwrap_or_default(),
                    overdue: copy.overdue,
                }));
            }
            all.oldest.sort_by_key(|copy| (!copy.overdue, copy.taken));
            (all.volumes + all.overdue > 0).then_some(all)
        };
        CopyKind::ALL.into_iter().filter_map(of_kind).collect()
    }
}

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let describe = |kind: CopyKind| {
        let count = overview.copy_reports(kind).map(|report| report.overdue).sum();
        let mut latest = Vec::from_iter(overview.copy_reports(kind).flat_map(overdue_copies));
        latest.sort_by_key(|copy| Reverse(copy.due_ms));
        let v1::OverdueCopy { volume, taken_ms, .. } = latest.first()?.clone();
        let names = Vec::from_iter(latest.into_iter().take(NAMED_MAX).map(|copy| copy.volume));
        let (last, label) = match taken_ms.map(|it| from_millis(it).unwrap_or_default()) {
            Some(taken) => (format!("its last is from {taken:.0}"), kind.time_label()),
            None => ("it has never had one".to_owned(), kind.max_age_label()),
        };
        let (noun, age) = (kind.noun(), kind.max_age_label());
        let mut message = format!("the {noun} of volume {volume:?} is overdue; {last}");
        if count > 1 {
            message += &format!("; overdue are {}", quoted(&names, count));
        }
        let more_time = format!("A volume label such as {age}=8d allows more time");
        let (kind, advice) = match kind {
            CopyKind::Backup => (
                WarningKind::BackupOverdue,
                format!(
                    "cover the volume with `nbdctl job add`, or check the timer that runs `nbdctl \
                     backup`. {more_time}. If it needs no backups, set the label \
                     {NO_BACKUP_LABEL}=true"
                ),
            ),
            CopyKind::Mirror => (
                WarningKind::MirrorOverdue,
                format!(
                    "check the job that runs `nbdctl mirror`. {more_time}. If the job has ended \
                     for good, remove the label {label}"
                ),
            ),
        };
        Some(warning(kind, None, message, advice).of_volumes(names, count))
    };
    CopyKind::ALL.into_iter().filter_map(describe).collect()
}

/// A leader of an earlier release does not say when a copy was due.
fn overdue_copies(report: &v1::CopyAges) -> Vec<v1::OverdueCopy> {
    if !report.latest.is_empty() {
        return report.latest.clone();
    }
    let listed = report.listed.iter().filter(|it| it.overdue);
    let known = listed.map(|it| (&it.volume, Some(it.taken_ms)));
    let copy = |(volume, taken_ms): (&String, Option<u64>)| v1::OverdueCopy {
        volume: volume.clone(),
        due_ms: taken_ms.unwrap_or(0),
        taken_ms,
    };
    known.chain(report.lacking.iter().map(|volume| (volume, None))).map(copy).collect()
}

/// Names the volumes that clients cannot attach, and the standbys that protect nothing.
pub(super) fn incomplete(overview: &Overview) -> Vec<HealthWarning> {
    let mut by_kind = BTreeMap::<_, (Vec<_>, u64)>::new();
    for report in overview.answering().flat_map(|(_, reply)| &reply.incomplete) {
        let (latest, count) = by_kind.entry(report.kind).or_default();
        latest.extend(report.latest.iter().map(|it| (Reverse(it.modified_ms), &it.name)));
        // A leader of an earlier release names only one.
        latest.extend(report.latest.is_empty().then_some((Reverse(0), &report.first)));
        *count += u64::from(report.count);
    }
    let describe = |(kind, (mut latest, count)): (i32, (Vec<(_, &String)>, u64))| {
        latest.sort_unstable();
        let names = Vec::from_iter(latest.iter().take(NAMED_MAX).map(|(_, it)| (*it).clone()));
        let all = quoted(&names, count);
        let (kind, message, advice) = match FillKind::from_number(kind)? {
            FillKind::Standby => (
                WarningKind::StandbyIncomplete,
                format!("no complete round can be promoted for the standby {all}"),
                "let `nbdctl mirror` finish a round".to_owned(),
            ),
            kind => (
                WarningKind::VolumeUnfinished,
                format!(
                    "the {} into volume {all} has not finished, so clients must wait",
                    kind.as_str()
                ),
                format!(
                    "if the command has ended, repeat it. To give it up, roll the volume back, \
                     delete it, or run `{}`",
                    Command::new("volume release", &[names.first()?]).line(None)
                ),
            ),
        };
        Some(warning(kind, None, message, advice).of_volumes(names, count))
    };
    by_kind.into_iter().filter_map(describe).collect()
}

fn quoted(names: &[String], count: u64) -> String {
    human::listed(&Vec::from_iter(names.iter().map(|name| format!("{name:?}"))), count)
}
