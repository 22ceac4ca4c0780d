//! Takes the standby from the previous round.
//!
//! With a fill, one log entry does that. A standby without a fill is open to clients between two
//! writers, so the round must then check its content.

use std::time::Instant;

use nbd_api::copies::MIRROR_WRITER_PREFIX;
use nbd_api::{BeginFill, FillKind, Volume};
use nbd_api_client::requests;

use super::site::Site;
use crate::failure::Failure;
use crate::failure::FailureKind::Conflict;
use crate::fill::{self, Rival};
use crate::human;
use crate::managed::{DETACH_INTERVAL, DETACH_TIMEOUT};
use crate::standby::ROUND_LABEL;
use crate::writer::{HOLDER_PREFIX, Writer, holder};

/// What a round knows about the content of the standby that it holds.
pub(super) enum Content {
    /// Only rounds from this source have written to it.
    Mirrored,
    /// Another copy has filled it. The snapshot with this name keeps that content.
    Saved(String),
    /// Clients may have written to it.
    Unchecked,
}

pub(super) fn new_id() -> String {
    format!("{MIRROR_WRITER_PREFIX}{:020x}", rand::random::<u128>() >> 48)
}

/// Fails with a conflict if another writer stays attached. `keep_as` names the snapshot for the
/// content of another copy.
pub(super) async fn attach<'a>(
    site: &'a Site<'a>,
    id: &str,
    source: &str,
    keep_as: &str,
) -> Result<(Writer<'a>, Content), Failure> {
    let Site { cluster, volume, .. } = site;
    if volume.fill.is_none() {
        return attach_unfilled(site, id).await;
    }
    let is_mirrored = fill::is_begun(volume, FillKind::Standby, source);
    let keep_as = (!is_mirrored).then(|| keep_as.to_owned());
    let begin = BeginFill::new(FillKind::Standby, id, source);
    let begin = BeginFill { keep_as: keep_as.clone(), ..begin };
    let writer = cluster.fill(volume, begin, Rival::Yield).await?.ok_or_else(|| {
        Failure::new(Conflict, format!("{} was deleted", human::name(&volume.name)))
    })?;
    Ok((writer, keep_as.map_or(Content::Mirrored, Content::Saved)))
}

async fn attach_unfilled<'a>(
    site: &'a Site<'a>,
    id: &str,
) -> Result<(Writer<'a>, Content), Failure> {
    let (Site { cluster, volume, .. }, started_at) = (site, Instant::now());
    loop {
        let mut interrupted = release_interrupted(site).await?;
        if let Some(last) = &interrupted {
            // If this round fails right after its attach, it must not look like a stranger.
            site.label(&[(ROUND_LABEL, Some(&format!("{last} {id}")))]).await?;
            // That call can outlast an outage, and the volume was open to clients meanwhile.
            interrupted = release_interrupted(site).await?;
            if interrupted.is_none() {
                site.label(&[(ROUND_LABEL, None)]).await?;
            }
        }
        match cluster.attach_writer(volume, id).await? {
            Ok(_first) => {
                let content = interrupted.map_or(Content::Unchecked, |_| Content::Mirrored);
                return Ok((Writer::resume(cluster, volume.clone(), id).await?, content));
            }
            Err(refusal) if started_at.elapsed() >= DETACH_TIMEOUT => return Err(refusal),
            Err(_) => tokio::time::sleep(DETACH_INTERVAL).await,
        }
    }
}

/// Waits until the volume is free of a dropped writer. An exit could otherwise lose the request to
/// disconnect, and the writer would keep its right.
pub(super) async fn wait_released(site: &Site<'_>, id: &str) -> Option<Volume> {
    let started_at = Instant::now();
    loop {
        let details = site.cluster.details(&site.volume.name).await.ok()??;
        if details.holder != Some(holder(id)) || started_at.elapsed() >= DETACH_TIMEOUT {
            return Some(details.volume);
        }
        tokio::time::sleep(DETACH_INTERVAL / 10).await;
    }
}

/// Resumes and disconnects an interrupted mirror, which may still hold the volume. A fence would be
/// simpler, but a late one could hit the client of a promoted volume.
/// Other writers keep their right.
///
/// Returns the ID of the last writer, if that belongs to the open round.
async fn release_interrupted(site: &Site<'_>) -> Result<Option<String>, Failure> {
    let details = site.details().await?;
    let label = details.volume.labels.get(ROUND_LABEL).map_or("", String::as_str);
    let mut of_round = label.split(' ').filter(|id| id.starts_with(MIRROR_WRITER_PREFIX));
    if let Some(holder) = &details.holder {
        let id = holder.trim_start_matches(HOLDER_PREFIX);
        if id.starts_with(MIRROR_WRITER_PREFIX) && !is_attached(site, id).await? {
            drop(site.cluster.resume_writer(&site.volume, id).await?);
        }
        return Ok(of_round.find(|it| *it == id).map(str::to_owned));
    }
    for id in of_round {
        // Only the last writer can resume.
        if site.cluster.resume_writer(&site.volume, id).await?.is_ok() {
            return Ok(Some(id.to_owned()));
        }
    }
    Ok(None)
}

async fn is_attached(site: &Site<'_>, id: &str) -> Result<bool, Failure> {
    let sessions = site.cluster.collect(requests::sessions(Some(&site.volume.name), None)).await?;
    Ok(sessions
        .items
        .iter()
        .any(|it| it.writer_id.as_deref() == Some(id) && it.attachment.is_some()))
}
