//! One round: gives the standby the content of a new snapshot of the source.
//!
//! The process can die or pause after any step, and the standby can be promoted at any time. A call
//! of the control API therefore counts only once [`Writer::confirm`] has followed it.

use std::sync::atomic::Ordering;

use nbd_api::{LAST_MIRROR_LABEL, Labels, STANDBY_OF_LABEL, Snapshot, Timestamp, Volume};

use super::changes::{self, ChangeList};
use super::pair::{Mirror, OVERWRITE_HINT, Pair, RoundError, check_source};
use super::site::are_equal;
use super::writer::{self, Writer};
use crate::failure::Failure;
use crate::human;
use crate::snapshots::unique_name;
use crate::standby::{
    COMPLETE_LABEL, ORIGIN_LABEL, ROUND_LABEL, branch, content_time, label, newest_complete,
    remove_labels, source_of,
};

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
    /// The snapshots of the standby that go at the end, whatever the result.
    temporary: &'a mut Vec<Snapshot>,
}

pub(super) async fn run(mirror: &Mirror<'_>) -> Result<Report, RoundError> {
    let pair = &mirror.pair().await?;
    let (standby, id, mut temporary) = (&pair.standby, writer::new_id(), Vec::new());
    let result = match Writer::attach(standby, &id).await {
        Ok(writer) => Round { mirror, pair, writer, temporary: &mut temporary }.run().await,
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

impl Round<'_> {
    async fn run(mut self) -> Result<Report, RoundError> {
        let Pair { source, standby, identity } = self.pair;
        // Only snapshots of these lists are deleted, so never one of a later round.
        let (at_source, at_standby) = (source.snapshots().await?, standby.snapshots().await?);
        let volume = self.writer.confirm().await?;
        self.mirror.check_standby(&volume, Some(identity))?;
        let base = at_standby.iter().rev().filter(|it| standby.owns(it)).find_map(|ours| {
            Some((at_source.iter().find(|it| source.owns(it) && are_equal(it, ours))?, ours))
        });
        let (source_base, standby_base) = base.unzip();
        let is_needed = |it: &&Snapshot| content_time(it).is_some() || Some(*it) == standby_base;
        // Rounds that fail again and again must not reach the limit of snapshots.
        source.delete(at_source.iter().filter(|it| Some(*it) != source_base).collect()).await;
        standby.delete(at_standby.iter().filter(|it| !is_needed(it)).collect()).await;

        let mut current = self.take_temporary(&unique_name("mirror-check")).await?;
        let complete = newest_complete(&at_standby);
        let saved = self.protect(&volume, &current, complete).await?;
        self.open(&volume).await?;
        if base.is_none() {
            source.cluster.progress.info("the clusters share no snapshot: copying all data");
        }

        let snapshot = source.take(&unique_name("mirror")).await?;
        check_source(&source.details().await?.volume)?;
        if snapshot.size != current.size {
            self.writer.resize(snapshot.size, complete.map(|it| it.size)).await?;
            // The changes of a snapshot end at its size, and the base may have data beyond that.
            current = self.take_temporary(&unique_name("mirror-check")).await?;
        }
        let of_source = ChangeList::new(source, &snapshot, source_base);
        let of_standby = ChangeList::new(standby, &current, standby_base);
        changes::copy(of_source, of_standby, &self.writer.endpoint, self.temporary).await?;

        let time = self.close(&snapshot).await?;
        standby.delete(at_standby.iter().filter(is_needed).collect()).await;
        source.label(&[(LAST_MIRROR_LABEL, Some(&time.to_string()))]).await?;
        source.delete(Vec::from_iter(source_base)).await;
        let (base, saved_as) = (source_base.map(|it| it.name.clone()), saved.map(|it| it.name));
        Ok(Report { snapshot, time, base, saved_as })
    }

    async fn take_temporary(&mut self, name: &str) -> Result<Snapshot, Failure> {
        let snapshot = self.pair.standby.take(name).await?;
        self.temporary.push(snapshot.clone());
        Ok(snapshot)
    }

    /// Refuses content that may not come from this mirror, or keeps it in the returned snapshot.
    async fn protect(
        &self,
        volume: &Volume,
        current: &Snapshot,
        complete: Option<&Snapshot>,
    ) -> Result<Option<Snapshot>, RoundError> {
        let Self { mirror, pair: Pair { standby, identity, .. }, writer, .. } = self;
        if source_of(volume) == Some(identity) {
            let changes = ChangeList::new(standby, current, complete);
            if writer.continues_round || !changes.has_difference(&writer.endpoint).await? {
                return Ok(None);
            }
            if !mirror.may_overwrite() {
                writer.confirm().await?;
                // The next round must not take these changes for those of this one.
                standby.label(&[(ROUND_LABEL, None)]).await?;
                let failure = mirror.conflict("was changed outside a round, or fenced during one");
                return Err(RoundError::Refused(failure.hint(OVERWRITE_HINT)));
            }
        }
        let name = format!("before-mirror-{:.3}", Timestamp::now());
        let saved = mirror.to.take_snapshot(mirror.name, &name, Labels::new()).await?;
        writer.confirm().await?;
        let export = human::name(&saved.export);
        mirror.to.progress.warn(&format!("the snapshot {export} keeps the standby's own content"));
        Ok(Some(saved))
    }

    /// Marks the volume as a standby whose further changes come from this round.
    async fn open(&self, volume: &Volume) -> Result<(), Failure> {
        let Pair { standby, identity, .. } = self.pair;
        let standby_of = label(identity, Some(volume));
        let mut labels = vec![(ROUND_LABEL, Some(self.writer.id))];
        if source_of(volume) != Some(identity) {
            labels.push((STANDBY_OF_LABEL, Some(&standby_of)));
        }
        standby.label(&labels).await?;
        self.mirror.may_overwrite.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Records that the standby equals `original`, and returns the time of the content.
    async fn close(&mut self, original: &Snapshot) -> Result<Timestamp, Failure> {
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
        self.writer.confirm().await?;
        let text = time.to_string();
        let labels = [(ROUND_LABEL, None), (LAST_MIRROR_LABEL, Some(text.as_str()))];
        self.pair.standby.label(&labels).await?;
        Ok(time)
    }
}
