//! Decides whether an import resumes or starts over.

use anyhow::{Result, bail};

use super::endpoint::Endpoint;
use super::failure::Failure;
use super::failure::FailureKind::Conflict;
use super::journal::{CopyParameters, JournalRecord};
use super::verify;
use crate::without_fill::claim::{self, Claim};

/// Writing a claim allocates a whole chunk, so up to this many bytes before the claim may be
/// allocated.
const CHUNK_BYTES: u64 = 64 << 10;

/// Where an import begins.
pub(super) enum ImportStart {
    /// Resume from the record of an interrupted run.
    Resume(Box<JournalRecord>),
    /// Start at the beginning. `why` is shown to the user. `ours` means that an earlier run of this
    /// import wrote the volume's data, which may therefore be overwritten.
    Restart { why: Option<&'static str>, ours: bool },
}

/// Decides where to start, given the journal's record `previous`.
///
/// An import resumes only in the same volume, and only if no other import has completed there
/// since. The volume id proves the first, and the claim or the fill (`is_continued`) the second.
/// Without them, all samples must match, and the source's holes must be zero in the volume. Without
/// samples, the import starts over.
pub(super) async fn start(
    restart: bool,
    previous: Option<JournalRecord>,
    subject: &CopyParameters,
    (volume_id, is_continued): (Option<&str>, bool),
    source: &Endpoint,
    target: &Endpoint,
) -> Result<ImportStart> {
    let Some(record) = previous else {
        return Ok(ImportStart::Restart { why: None, ours: false });
    };
    let over = |why, ours| Ok(ImportStart::Restart { why: Some(why), ours });
    let is_same = record.volume_id.as_deref().zip(volume_id).map(|(then, now)| then == now);
    if is_same == Some(false) || record.subject.volume_size != subject.volume_size {
        return over("the volume was replaced or resized since the interrupted run", false);
    }
    let is_claimed = match &record.claim {
        Some(token) if is_same == Some(true) => {
            is_continued || claim::is_held_by(target, token).await?
        }
        _ => false,
    };
    if record.samples.is_empty() {
        return over("the interrupted run had not recorded any copied data", is_claimed);
    }
    let other = "the volume's data has changed since the interrupted run";
    let fits = record.done <= target.size();
    if !fits || !is_claimed && !verify::samples_match(target, &record.samples).await? {
        return over(other, false);
    }
    if restart {
        return over("--restart is set", true);
    }
    if record.subject != *subject {
        return over("the image has changed since the interrupted run", true);
    }
    // Exclude the claim from the comparison.
    let end = record.done.min(claim::offset(target.size()));
    if !is_claimed && !verify::holes_are_zero(source, target, end).await? {
        return over(other, false);
    }
    Ok(ImportStart::Resume(Box::new(record)))
}

/// Claims the volume for the import with `token`. Unless `may_overwrite` is set, the volume must be
/// empty. `previous` is the token of the interrupted run.
pub(super) async fn claim(
    target: &Endpoint,
    volume: &str,
    token: &str,
    previous: Option<&str>,
    may_overwrite: bool,
) -> Result<Claim> {
    if !may_overwrite {
        ensure_empty(target, volume, previous).await?;
    }
    let claim = Claim::take(target, volume, token, previous, may_overwrite).await?;
    if !may_overwrite {
        // Another import may have run completely between the first check and the claim.
        ensure_empty(target, volume, Some(token)).await?;
    }
    Ok(claim)
}

/// Fails if the volume holds any data except the claim with `token`.
pub(super) async fn ensure_empty(
    target: &Endpoint,
    volume: &str,
    token: Option<&str>,
) -> Result<()> {
    if matches!(target, Endpoint::Remote(remote) if !remote.has_status()) {
        bail!("cannot check whether volume {volume} holds data; use --overwrite to import anyway");
    }
    let has_claim = match token {
        Some(token) => claim::is_held_by(target, token).await?,
        None => false,
    };
    let end = if has_claim { claim::offset(target.size()) } else { target.size() };
    let mut at = 0;
    while at < end {
        for region in target.regions(at, end - at).await? {
            // The rest of the claim's chunk is allocated, but may be all zeroes.
            let is_near = has_claim && at + CHUNK_BYTES >= end;
            let is_zero = region.zero || (is_near && verify::is_zero(target, at, end).await?);
            if !is_zero {
                let message = format!(
                    "volume {volume} holds data at offset {at}; use --overwrite to replace it"
                );
                return Err(Failure::new(Conflict, message).into());
            }
            at += region.len;
        }
    }
    Ok(())
}
