//! The ages of backups and standby copies, and the warnings for old and incomplete ones.

use std::collections::BTreeMap;

use nbd_api::command::Command;
use nbd_api::time::from_millis;
use nbd_api::{CopyAges, CopyKind, FillKind, HealthWarning, LastCopy, WarningKind};
use nbd_rpc::v1;

use super::{Overview, warning};

impl Overview {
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
    let describe = |CopyAges { kind, overdue, oldest, .. }| {
        let lacking = overview.copy_reports(kind).find_map(|report| report.lacking.as_ref());
        let (volume, last, label) = if let Some(volume) = lacking {
            (volume, "it has never had one".to_owned(), kind.max_age_label())
        } else {
            let LastCopy { volume, taken, .. } = oldest.first()?;
            (volume, format!("its last is from {taken:.0}"), kind.time_label())
        };
        let others = match overdue.checked_sub(1)? {
            0 => String::new(),
            more => format!(" and of {more} more"),
        };
        let (noun, command) = (kind.noun(), kind.as_str());
        let message = format!("the {noun} of volume {volume:?}{others} is overdue; {last}");
        let advice = format!(
            "check the job that runs `nbdctl {command}`. A volume label such as {}=8d allows \
             more time. If the job has ended for good, remove the label {label}",
            kind.max_age_label(),
        );
        let kind = match kind {
            CopyKind::Backup => WarningKind::BackupOverdue,
            CopyKind::Mirror => WarningKind::MirrorOverdue,
        };
        Some(warning(kind, None, message, advice))
    };
    overview.copies().into_iter().filter_map(describe).collect()
}

/// Names the volumes that clients cannot attach, and the standbys that protect nothing.
pub(super) fn incomplete(overview: &Overview) -> Vec<HealthWarning> {
    let mut by_kind = BTreeMap::new();
    for report in overview.answering().flat_map(|(_, reply)| &reply.incomplete) {
        by_kind.entry(report.kind).or_insert((&report.first, 0)).1 += report.count;
    }
    let describe = |(kind, (first, count)): (i32, (&String, u32))| {
        let others = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
        let (kind, message, advice) = match FillKind::from_number(kind)? {
            FillKind::Standby => (
                WarningKind::StandbyIncomplete,
                format!("no complete round can be promoted for the standby {first:?}{others}"),
                "let `nbdctl mirror` finish a round".to_owned(),
            ),
            kind => (
                WarningKind::VolumeUnfinished,
                format!(
                    "the {} into volume {first:?}{others} has not finished, so clients must wait",
                    kind.as_str()
                ),
                format!(
                    "if the command has ended, repeat it. To give it up, roll the volume back, \
                     delete it, or run `{}`",
                    Command::new("volume release", &[first]).line(None)
                ),
            ),
        };
        Some(warning(kind, None, message, advice))
    };
    by_kind.into_iter().filter_map(describe).collect()
}
