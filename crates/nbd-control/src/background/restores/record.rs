//! The restores in the cluster map, and the limits that keep this record small.

use jiff::SignedDuration;
use nbd_access::{Principal, Project};
use nbd_api::{ProblemType, Timestamp};
use nbd_backup::{Id, VolumeId};
use nbd_copy::restore::Milestone;
use nbd_model::cluster_map::RecordKind;
use serde::{Deserialize, Serialize};

use crate::background::repositories::json_bytes;
use crate::service::problem::ErrorResponse;
use crate::service::records::Record;

/// Restores that wait or run: in all, of all projects, and of one project.
const OPEN_MAX: usize = 32;
const OPEN_OF_PROJECTS_MAX: usize = 24;
const OPEN_OF_PROJECT_MAX: usize = 8;

/// An open restore with a volume name of about 700 bytes.
const RESTORE_BYTES_MAX: usize = 1024;

/// Beyond this size, the oldest results go early. Open restores leave a third of it to results.
const RECORD_BYTES_MAX: usize = OPEN_MAX * RESTORE_BYTES_MAX * 3 / 2;

const RESULT_LIFE: SignedDuration = SignedDuration::from_hours(24);

pub(super) const REOPENED: &str = "the restore was interrupted, and others may have written to the \
                                   volume since then; check the volume, or start a new restore";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Restores {
    /// In the order of their last change.
    pub(super) all: Vec<Restore>,
}

impl Record for Restores {
    const KIND: RecordKind = RecordKind::Restores;
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Restore {
    /// Names the operation, its lease, and the note with its progress.
    pub(super) id: String,
    /// The encoded [`Principal`] with whose rights the restore runs.
    pub(super) caller: String,
    pub(super) repository: String,
    pub(super) directory: VolumeId,
    pub(super) backup: Id,
    pub(super) taken: Timestamp,
    /// Set if other volumes were backed up as of the same instant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) group: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_group_incomplete: bool,
    /// Whether a job has selected the original for the group by labels, which a copy then lacks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_group_labels: bool,
    /// The name of the restored volume.
    pub(super) volume: String,
    pub(super) is_copy: bool,
    pub(super) overwrite: bool,
    /// Absent until a runner has closed the volume to clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) stage: Option<Stage>,
    /// The id of the snapshot in the first runner's fill, or empty if that has none. A fill keeps
    /// it when it is taken over, but closing the volume again takes a new one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fill_snapshot: Option<String>,
    pub(super) end: Option<End>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stage {
    Begun,
    Written { saved_as: Option<String> },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct End {
    time: Timestamp,
    pub(super) outcome: Outcome,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Done { saved_as: Option<String> },
    Failed { cause: String, is_of_repository: bool },
    Cancelled,
}

impl Restore {
    pub(super) fn project(&self) -> Option<Project> {
        Principal::decode(&self.caller).project
    }

    pub(super) fn is_visible_to(&self, caller: &Principal) -> bool {
        caller.project.is_none() || caller.project == self.project()
    }

    pub(super) fn is_expired(&self, now: Timestamp) -> bool {
        self.end.as_ref().is_some_and(|end| now.duration_since(end.time) > RESULT_LIFE)
    }

    /// Omits the name of the original volume, which may be of another project.
    pub(super) fn source(&self) -> String {
        format!("the backup of {:.0} in {}", self.taken, self.repository)
    }

    /// The newest backups of two volumes can be of different groups, as after a failed run.
    pub(super) fn group_advice(&self) -> Option<String> {
        let (id, time) = (self.group.as_ref()?, self.taken);
        let advice = if self.is_group_incomplete {
            format!("warning: its group {id} is incomplete; see `nbdctl repo backups` for others")
        } else {
            format!("restore the other volumes of its group {id} with --at {time:.3}")
        };
        Some(match self.is_copy && self.has_group_labels {
            true => format!("the copy lacks the labels of the group's job; {advice}"),
            false => advice,
        })
    }
}

impl Restores {
    pub(super) fn open(&self) -> impl Iterator<Item = &Restore> {
        self.all.iter().filter(|it| it.end.is_none())
    }

    /// Returns `new`, or the open restore that it repeats.
    pub(super) fn add(&mut self, new: &Restore, now: Timestamp) -> Result<Restore, ErrorResponse> {
        let project = new.project();
        if let Some(open) = self.open().find(|it| it.volume == new.volume) {
            if (open.backup, open.overwrite) == (new.backup, new.overwrite)
                && open.is_visible_to(&Principal::decode(&new.caller))
            {
                return Ok(open.clone());
            }
            let detail = format!("{} is restoring this volume: wait for it, or cancel it", open.id);
            return Err(ErrorResponse::conflict(detail));
        }
        if json_bytes(new) > RESTORE_BYTES_MAX {
            let detail = "is too long: restore under a shorter name, and rename the volume";
            return Err(ErrorResponse::invalid("/new_name", detail));
        }
        let owners = Vec::from_iter(self.open().map(Restore::project));
        let has_used_share = owners.iter().flatten().count() >= OPEN_OF_PROJECTS_MAX
            || owners.iter().filter(|it| **it == project).count() >= OPEN_OF_PROJECT_MAX;
        if owners.len() >= OPEN_MAX || project.is_some() && has_used_share {
            let detail = "too many restores are waiting or running: try again when one has ended";
            return Err(ErrorResponse::new(ProblemType::LimitReached, detail));
        }
        self.push(new.clone(), now);
        Ok(new.clone())
    }

    /// Records a runner's progress. Refuses a second start, because clients may have written since
    /// the first one has opened the volume.
    pub(super) fn reach(&mut self, id: &str, milestone: Milestone) -> Result<(), ErrorResponse> {
        let is_start = milestone == Milestone::Begun { is_resumed: false };
        let open = self.all.iter_mut().find(|it| it.id == id && it.end.is_none());
        let Some(restore) = open.filter(|it| !is_start || it.stage.is_none()) else {
            return Err(ErrorResponse::conflict("the restore has ended, or has run already"));
        };
        restore.stage = Some(match milestone {
            Milestone::Begun { .. } => Stage::Begun,
            Milestone::Written { saved_as } => Stage::Written { saved_as },
        });
        Ok(())
    }

    /// Ties a restore to its first fill. A stale runner can close the reopened volume again, and
    /// die before it learns that its start is refused.
    pub(super) fn bind_fill(&mut self, id: &str, snapshot: &str) -> Result<(), ErrorResponse> {
        if let Some(restore) = self.all.iter_mut().find(|it| it.id == id) {
            let first = restore.fill_snapshot.get_or_insert_with(|| snapshot.to_owned());
            if first.as_str() != snapshot {
                return Err(ErrorResponse::conflict(REOPENED));
            }
        }
        Ok(())
    }

    /// Returns whether the restore was still open. Only its first outcome counts.
    pub(super) fn end(&mut self, id: &str, outcome: Outcome, time: Timestamp) -> bool {
        let open = self.all.iter().position(|it| it.id == id && it.end.is_none());
        let Some(position) = open else { return false };
        let ended = Restore { end: Some(End { time, outcome }), ..self.all.remove(position) };
        self.push(ended, time);
        true
    }

    fn push(&mut self, restore: Restore, now: Timestamp) {
        self.all.retain(|it| !it.is_expired(now));
        self.all.push(restore);
        while json_bytes(&self.all) > RECORD_BYTES_MAX
            && let Some(oldest) = self.all.iter().position(|it| it.end.is_some())
        {
            self.all.remove(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn restore(caller: &str, number: usize) -> Restore {
        let (name, id) = (format!("{caller}{number}"), format!("{number:032x}"));
        Restore {
            id: name.clone(),
            caller: caller.to_owned(),
            repository: "offsite".to_owned(),
            directory: id.parse().unwrap(),
            backup: id.parse().unwrap(),
            taken: NOW,
            group: None,
            is_group_incomplete: false,
            has_group_labels: false,
            volume: name,
            is_copy: false,
            overwrite: false,
            stage: None,
            fill_snapshot: None,
            end: None,
        }
    }

    #[test]
    fn projects_leave_places_to_each_other_and_to_the_admin() {
        let mut record = Restores::default();
        let admitted = ["a/x", "b/x", "c/x", "d/x", "admin"].map(|caller| {
            (0..40).filter(|number| record.add(&restore(caller, *number), NOW).is_ok()).count()
        });
        assert_eq!(admitted, [8, 8, 8, 0, 8]);
    }

    #[test]
    fn a_volume_has_one_open_restore_with_one_outcome() {
        let (mut record, first) = (Restores::default(), restore("admin", 1));
        record.add(&first, NOW).unwrap();
        let repeated = Restore { id: "other".into(), ..first.clone() };
        assert_eq!(record.add(&repeated, NOW).unwrap(), first);
        let rival = Restore { volume: first.volume.clone(), ..restore("admin", 2) };
        assert!(record.add(&rival, NOW).is_err());
        assert!(record.end(&first.id, Outcome::Cancelled, NOW));
        assert!(!record.end(&first.id, Outcome::Done { saved_as: None }, NOW));
        assert_eq!(record.add(&rival, NOW).unwrap(), rival);
    }

    #[test]
    fn a_restore_starts_once_and_resumes_until_its_end() {
        let mut record = Restores::default();
        let id = record.add(&restore("admin", 1), NOW).unwrap().id;
        let [start, resume] = [false, true].map(|is_resumed| Milestone::Begun { is_resumed });
        for milestone in [start.clone(), resume.clone(), Milestone::Written { saved_as: None }] {
            record.reach(&id, milestone).unwrap();
            assert!(record.reach(&id, start.clone()).is_err());
        }
        assert_eq!(record.all[0].stage, Some(Stage::Written { saved_as: None }));
        record.end(&id, Outcome::Cancelled, NOW);
        assert!(record.reach(&id, resume).is_err());
    }

    #[test]
    fn old_results_make_room_and_open_restores_stay() {
        let mut record = Restores::default();
        let slow = record.add(&restore("admin", 0), NOW).unwrap();
        for number in 1..30 {
            let id = record.add(&restore("admin", number), NOW).unwrap().id;
            let failed = Outcome::Failed { cause: "x".repeat(3000), is_of_repository: false };
            assert!(record.end(&id, failed, NOW) && json_bytes(&record.all) <= RECORD_BYTES_MAX);
        }
        assert!(record.end(&slow.id, Outcome::Cancelled, NOW + RESULT_LIFE * 2));
        assert_eq!(record.all.len(), 1);
    }
}
