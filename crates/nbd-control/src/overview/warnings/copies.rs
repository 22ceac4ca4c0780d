//! The ages of backups and standby copies, and the warnings for old ones.

use nbd_api::time::from_millis;
use nbd_api::{CopyAges, CopyKind, HealthWarning, LastCopy};

use super::{Overview, warning};

impl Overview {
    /// Merges the reports of the shards. Omits a kind that no volume has.
    pub(in crate::overview) fn copies(&self) -> Vec<CopyAges> {
        let of_kind = |kind: CopyKind| {
            let mut all = CopyAges { kind, volumes: 0, overdue: 0, oldest: Vec::new() };
            let reports = self.answering().flat_map(|(_, reply)| &reply.copies);
            for report in reports.filter(|report| report.kind == kind.as_str()) {
                all.volumes += report.volumes;
                all.overdue += report.overdue;
                all.oldest.extend(report.listed.iter().map(|copy| LastCopy {
                    volume: copy.volume.clone(),
                    taken: from_millis(copy.taken_ms).unwrap_or_default(),
                    overdue: copy.overdue,
                }));
            }
            all.oldest.sort_by_key(|copy| (!copy.overdue, copy.taken));
            (all.volumes > 0).then_some(all)
        };
        CopyKind::ALL.into_iter().filter_map(of_kind).collect()
    }
}

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let describe = |CopyAges { kind, overdue, oldest, .. }| {
        let LastCopy { volume, taken, .. } = oldest.first()?;
        let others = match overdue.checked_sub(1)? {
            0 => String::new(),
            more => format!(" and of {more} more"),
        };
        let (noun, command) = (kind.noun(), kind.as_str());
        let message = format!(
            "the {noun} of volume {volume:?}{others} is overdue; its last is from {taken:.0}"
        );
        let advice = format!(
            "check the job that runs `nbdctl {command}`. A volume label such as {}=8d allows \
             more time. If the job has ended for good, remove the label {}",
            kind.max_age_label(),
            kind.time_label(),
        );
        Some(warning(&format!("{command}_overdue"), None, message, advice))
    };
    overview.copies().into_iter().filter_map(describe).collect()
}
