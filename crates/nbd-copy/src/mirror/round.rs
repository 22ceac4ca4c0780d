//! One round: gives the standby the content of a new snapshot of the source.
//!
//! The process can die or pause after any step, and the standby can be promoted at any time. A call
//! of the control API therefore counts only once [`Writer::confirm`] has followed it.

use std::sync::atomic::Ordering;

use nbd_api::{
    BeginFill, ENCRYPTION_LABEL, FillKind, LAST_MIRROR_LABEL, Labels, STANDBY_OF_LABEL, Snapshot,
    Timestamp, Volume,
};
use nbd_model::snapshot::KEEP_LABEL;

use super::changes::{self, ChangeList};
use super::pair::{Mirror, Pair, RoundError, check_source, overwrite_hint};
use super::part::{self, Part, Parts};
use super::site::are_equal;
use super::writer::{self, Content};
use crate::failure::Failure;
use crate::failure::FailureKind::Other;
use crate::human;
use crate::snapshots::unique_name;
use crate::standby::{
    COMPLETE_LABEL, ORIGIN_LABEL, ROUND_LABEL, branch, content_time, label, last_round,
    newest_complete, remove_labels, source_of,
};
use crate::writer::Writer;

/// The result of a completed round.
#[derive(Debug)]
pub struct Report {
    pub snapshot: Snapshot,
    /// The time of the snapshot's content.
    pub time: Timestamp,
    /// The name of the snapshot since which the changes were copied.
    pub base: Option<String>,
    /// The name of the snapshot that keeps overwritten content.
    pub saved_as: Option<String>,
}

struct Round<'a> {
    mirror: &'a Mirror<'a>,
    pair: &'a Pair<'a>,
    writer: Writer<'a>,
    content: Content,
    /// The name for the snapshot of content that the round overwrites.
    keep_as: &'a str,
    /// The snapshots of the standby that go at the end, whatever the result.
    temporary: &'a mut Vec<Snapshot>,
}

pub(super) async fn run(mirror: &Mirror<'_>) -> Result<Report, RoundError> {
    let pair = &mirror.pair().await?;
    keep_foreign_round(pair).await?;
    let (standby, id, mut temporary) = (&pair.standby, writer::new_id(), Vec::new());
    let keep_as = &format!("before-mirror-{:.3}", Timestamp::now());
    let result = match writer::attach(standby, &id, &pair.identity, keep_as).await {
        Ok((writer, content)) => {
            Round { mirror, pair, writer, content, keep_as, temporary: &mut temporary }.run().await
        }
        Err(failure) => Err(failure.into()),
    };
    let Some(now) = writer::wait_released(standby, &id).await else { return result };
    standby.delete(temporary.iter().collect()).await;
    if branch(&now) == branch(&standby.volume) || source_of(&now).is_some() {
        return result;
    }
    // This round may have set labels after the promotion. They only mislead, so a failure is fine.
    let _ = mirror.to.update(mirror.name, remove_labels()).await;
    Err(RoundError::Refused(mirror.conflict("was promoted or replaced, so the mirror ends")))
}

/// Keeps the last complete round of a standby that gets another source. The snapshot of its present
/// content is no substitute, because that can mix two rounds.
async fn keep_foreign_round(pair: &Pair<'_>) -> Result<(), Failure> {
    let Pair { standby, identity, .. } = pair;
    if source_of(&standby.volume).is_none_or(|source| source == identity.as_str()) {
        return Ok(());
    }
    let snapshots = standby.snapshots().await?;
    if let Some(round) = last_round(&standby.volume, &snapshots) {
        let labels = [(KEEP_LABEL.to_owned(), Some("true".to_owned()))];
        standby.cluster.label_snapshot(round, labels.into()).await?;
        let export = human::name(&round.export);
        let warning = format!("the snapshot {export} keeps the last round of the previous source");
        standby.cluster.progress.warn(&warning);
    }
    Ok(())
}

impl Round<'_> {
    async fn run(mut self) -> Result<Report, RoundError> {
        let Pair { source, standby, identity } = self.pair;
        // Only snapshots of these lists are deleted, so never one of a later round.
        let (at_source, at_standby) = (source.snapshots().await?, standby.snapshots().await?);
        let volume = self.writer.confirm().await?.volume;
        self.mirror.check_standby(&volume, Some(identity))?;
        let base = at_standby.iter().rev().filter(|it| standby.owns(it)).find_map(|ours| {
            Some((at_source.iter().find(|it| source.owns(it) && are_equal(it, ours))?, ours))
        });
        let (source_base, standby_base) = base.unzip();
        let newer = at_standby.iter().rev().take_while(|it| Some(*it) != standby_base);
        let have_room = part::have_room([&at_source, &at_standby]);
        let part = newer.filter(|it| have_room && standby.owns(it)).find_map(|ours| {
            at_source.iter().filter(|it| source.owns(it)).find_map(|it| Part::of(it, ours))
        });
        let (source_part, standby_part) = part.map(|it| (it.original, it.copy)).unzip();
        let is_needed = |it: &&Snapshot| content_time(it).is_some() || Some(*it) == standby_base;
        // The deletion of a parent starts a flatten, which must not delay the end of a failback.
        let parent = source.details().await?.parent.filter(|_| self.mirror.may_overwrite());
        let may_go = |it: &&Snapshot| parent.as_ref().is_none_or(|parent| parent.id != it.id);
        // Rounds that fail again and again must not reach the limit of snapshots.
        let unused = at_source.iter().filter(|it| ![source_base, source_part].contains(&Some(it)));
        source.delete(unused.filter(may_go).collect()).await;
        let unused = at_standby.iter().filter(|it| !is_needed(it) && Some(*it) != standby_part);
        standby.delete(unused.collect()).await;

        let mut current = self.take_temporary(&unique_name("mirror-check")).await?;
        let complete = newest_complete(&at_standby);
        let saved_as = match &self.content {
            Content::Mirrored if source_of(&volume) == Some(identity) => None,
            Content::Saved(name) => Some(name.clone()),
            _ => self.protect(&volume, &current, complete).await?,
        };
        if let Some(name) = &saved_as {
            let export = human::name(&format!("{}@{name}", volume.name));
            let warning =
                format!("the snapshot {export} keeps the content that the mirror replaces");
            standby.cluster.progress.warn(&warning);
        }
        let round =
            last_round(&volume, &at_standby).filter(|_| source_of(&volume) == Some(identity));
        let has_fill = self.open(&volume, round).await?;
        if let Some(Part { end, .. }) = part {
            let end = human::amount(end);
            source.cluster.progress.info(&format!("continuing an interrupted round at {end}"));
        } else if base.is_none() {
            source.cluster.progress.info("the clusters share no snapshot: copying all data");
        }

        let snapshot = source.take(&unique_name("mirror")).await?;
        check_source(&source.details().await?.volume)?;
        if snapshot.size != current.size {
            self.writer.resize(snapshot.size, round.or(complete).map(|it| it.size)).await?;
            // The changes of a snapshot end at its size, and the base may have data beyond that.
            current = self.take_temporary(&unique_name("mirror-check")).await?;
        }
        let of_source = ChangeList::new(source, &snapshot, source_base)
            .with_part(part.map(|it| (it.original, it.end)));
        let of_standby = ChangeList::new(standby, &current, standby_base)
            .with_part(part.map(|it| (it.copy, it.end)));
        let (target, temporary) = (&self.writer.endpoint, &mut *self.temporary);
        let mut parts = Parts::new(standby, &self.writer, &snapshot, part, have_room);
        let copied = changes::copy(of_source, of_standby, target, temporary, &mut parts).await;
        let newest_part = parts.newest;
        // A part keeps overwritten chunks, so a full disk could otherwise stay full for good.
        if copied.as_ref().is_err_and(|failure| failure.kind() == Other) {
            self.temporary.extend(newest_part.clone());
        }
        copied?;

        self.writer.clear_unfinished_description().await?;
        let time = self.close(&snapshot, has_fill).await?;
        standby.delete(at_standby.iter().filter(is_needed).chain(&newest_part).collect()).await;
        source.label(&[(LAST_MIRROR_LABEL, Some(&time.to_string()))]).await?;
        source.delete(source_base.into_iter().chain(source_part).filter(may_go).collect()).await;
        Ok(Report { snapshot, time, base: source_base.map(|it| it.name.clone()), saved_as })
    }

    async fn take_temporary(&mut self, name: &str) -> Result<Snapshot, Failure> {
        let snapshot = self.pair.standby.take(name).await?;
        self.temporary.push(snapshot.clone());
        Ok(snapshot)
    }

    /// Refuses content that may not come from this mirror, or keeps it in the named snapshot.
    async fn protect(
        &self,
        volume: &Volume,
        current: &Snapshot,
        complete: Option<&Snapshot>,
    ) -> Result<Option<String>, RoundError> {
        let Self { mirror, pair: Pair { standby, identity, .. }, writer, .. } = self;
        if source_of(volume) == Some(identity) {
            let changes = ChangeList::new(standby, current, complete);
            if !changes.has_difference(&writer.endpoint).await? {
                return Ok(None);
            }
            if !mirror.may_overwrite() {
                writer.confirm().await?;
                // The next round must not take these changes for those of this one.
                standby.label(&[(ROUND_LABEL, None)]).await?;
                let failure = mirror.conflict("was changed outside a round, or fenced during one");
                return Err(RoundError::Refused(failure.hint(overwrite_hint(volume))));
            }
        }
        let saved = mirror.to.take_snapshot(mirror.name, self.keep_as, Labels::new()).await?;
        writer.confirm().await?;
        Ok(Some(saved.name))
    }

    /// Gives the standby a fill, with `round` as its last complete one. Returns whether it has one.
    async fn record(&self, volume: &Volume, round: Option<&Snapshot>) -> Result<bool, Failure> {
        let (id, snapshot) = (&self.writer.id, round.map(|round| round.id.clone()));
        let begin = BeginFill::new(FillKind::Standby, id, &self.pair.identity);
        let begin = BeginFill { replaces: Some(id.clone()), snapshot, ..begin };
        Ok(self.mirror.to.begin_fill(volume, begin).await?.is_some())
    }

    /// Marks the volume as a standby whose further changes come from this round. Returns whether it
    /// has a fill. Its label stays for scripts, and for earlier releases.
    async fn open(&self, volume: &Volume, round: Option<&Snapshot>) -> Result<bool, Failure> {
        let Pair { standby, identity, .. } = self.pair;
        let has_fill = volume.fill.is_some() || self.record(volume, round).await?;
        let standby_of = label(identity, Some(volume));
        let mut labels =
            Vec::from_iter((!has_fill).then_some((ROUND_LABEL, Some(&*self.writer.id))));
        if source_of(&Volume { fill: None, ..volume.clone() }) != Some(identity) {
            labels.push((STANDBY_OF_LABEL, Some(&standby_of)));
        }
        // A driver needs this label after a promotion, so it arrives before the data.
        if let Some(value) = self.encryption()
            && !volume.labels.contains_key(ENCRYPTION_LABEL)
        {
            labels.push((ENCRYPTION_LABEL, Some(value)));
        }
        if !labels.is_empty() {
            standby.label(&labels).await?;
        }
        self.mirror.may_overwrite.store(false, Ordering::Relaxed);
        Ok(has_fill)
    }

    fn encryption(&self) -> Option<&str> {
        self.pair.source.volume.labels.get(ENCRYPTION_LABEL).map(String::as_str)
    }

    /// Records that the standby equals `original`, and returns the time of the content.
    async fn close(&mut self, original: &Snapshot, has_fill: bool) -> Result<Timestamp, Failure> {
        let copy = self.take_temporary(&original.name).await?;
        self.writer.confirm().await?;
        if copy.size != original.size {
            return Err(self.mirror.conflict("was resized during the round"));
        }
        self.temporary.pop();
        let time = original.created.unwrap_or_else(Timestamp::now);
        let labels = [(COMPLETE_LABEL, time.to_string()), (ORIGIN_LABEL, original.id.clone())];
        let labels = labels.map(|(name, value)| (name.to_owned(), Some(value)));
        self.mirror.to.label_snapshot(&copy, labels.into()).await?;
        // Another mirror that has seen the copy without its label deletes it. The older complete
        // snapshot must stay then.
        let volume = self.writer.confirm().await?.volume;
        if has_fill {
            self.record(&volume, Some(&copy)).await?;
        }
        let text = time.to_string();
        let labels = [
            (ROUND_LABEL, None),
            (LAST_MIRROR_LABEL, Some(text.as_str())),
            (ENCRYPTION_LABEL, self.encryption()),
        ];
        self.pair.standby.label(&labels).await?;
        Ok(time)
    }
}
