//! Holds the standby as its single writer, which keeps other mirrors and clients out of a round.
//!
//! Each round has a new writer ID, and writes only through connections that resume it. The shard's
//! log refuses these after a rollback or another writer, however long this process was paused.

use std::sync::Arc;
use std::time::Instant;

use nbd_api::copies::MIRROR_WRITER_PREFIX;
use nbd_api::{ResizeVolume, Volume};
use nbd_api_client::requests;
use nbd_model::limits::{VOLUME_BYTES_MAX, VOLUME_SIZE_MULTIPLE};

use super::site::Site;
use crate::endpoint::Endpoint;
use crate::failure::Failure;
use crate::failure::FailureKind::Conflict;
use crate::human;
use crate::managed::{DETACH_INTERVAL, DETACH_TIMEOUT, export_name};
use crate::remote::{Remote, RemoteConfig};
use crate::standby::ROUND_LABEL;

/// Precedes the writer ID in the field `holder` of a volume.
const HOLDER_PREFIX: &str = "writer ";

pub(super) struct Writer<'a> {
    site: &'a Site<'a>,
    pub(super) id: &'a str,
    pub(super) endpoint: Endpoint,
    /// Whether the previous writer was an interrupted round, whose changes need no protection.
    pub(super) continues_round: bool,
}

pub(super) fn new_id() -> String {
    format!("{MIRROR_WRITER_PREFIX}{:020x}", rand::random::<u128>() >> 48)
}

impl<'a> Writer<'a> {
    /// Fails with a conflict if another writer stays attached.
    pub(super) async fn attach(site: &'a Site<'a>, id: &'a str) -> Result<Self, Failure> {
        let started_at = Instant::now();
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
            match connect(site, id).await? {
                Ok(_first) => {
                    let endpoint = resume(site, id).await??;
                    return Ok(Self { site, id, endpoint, continues_round: interrupted.is_some() });
                }
                Err(refusal) if started_at.elapsed() >= DETACH_TIMEOUT => return Err(refusal),
                Err(_) => tokio::time::sleep(DETACH_INTERVAL).await,
            }
        }
    }

    /// Proves that the volume has had no rollback and no other writer since the attach.
    pub(super) async fn confirm(&self) -> Result<Volume, Failure> {
        // The read also resumes a lost connection.
        self.endpoint.read(0, vec![0; 512]).await?;
        let details = self.site.details().await?;
        if details.holder == Some(holder(self.id)) {
            return Ok(details.volume);
        }
        let name = human::name(&details.volume.name);
        Err(Failure::new(Conflict, format!("another writer has taken the standby {name}")))
    }

    /// Gives the volume a new size. A promotion would give it `promoted_size`.
    pub(super) async fn resize(
        &mut self,
        size: u64,
        promoted_size: Option<u64>,
    ) -> Result<(), Failure> {
        let now = self.endpoint.size();
        // The control API checks the holder, but the log checks only the size from which a shrink
        // starts. With another size than after a promotion, the log refuses a late shrink too.
        let detour = (size < now && promoted_size == Some(now))
            .then(|| (now + VOLUME_SIZE_MULTIPLE).min(VOLUME_BYTES_MAX));
        for size in detour.into_iter().chain([size]) {
            let (name, request) =
                (&self.site.volume.name, ResizeVolume { size, force: size < now });
            let resize = requests::resize_volume(name, &request, Some(&holder(self.id)));
            self.site.cluster.send(resize).await?;
        }
        self.endpoint = resume(self.site, self.id).await??;
        Ok(())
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
            drop(resume(site, id).await?);
        }
        return Ok(of_round.find(|it| *it == id).map(str::to_owned));
    }
    for id in of_round {
        // Only the last writer can resume.
        if resume(site, id).await?.is_ok() {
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

fn holder(id: &str) -> String {
    format!("{HOLDER_PREFIX}{id}")
}

async fn resume(site: &Site<'_>, id: &str) -> Result<Result<Endpoint, Failure>, Failure> {
    connect(site, &format!("{id},resume")).await
}

/// The inner error says that another writer or a rollback has come between.
async fn connect(site: &Site<'_>, writer: &str) -> Result<Result<Endpoint, Failure>, Failure> {
    let Site { cluster, volume, .. } = site;
    let export = export_name(&format!("{}@single:{writer}", volume.name))?;
    let config = cluster.options.remote_config(&export, Some(cluster.reference(volume)));
    let config = RemoteConfig { name: volume.name.clone(), ..config };
    match Remote::open(config, Arc::clone(&cluster.progress)).await {
        Ok(remote) => Ok(Ok(Endpoint::Remote(Arc::new(remote)))),
        Err(error) => match Failure::from(error) {
            refusal if refusal.kind() == Conflict => Ok(Err(refusal)),
            failure => Err(failure),
        },
    }
}
