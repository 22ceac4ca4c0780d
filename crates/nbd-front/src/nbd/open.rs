//! Opens the session of a shared writer, a reader or a single writer. The log decides who may
//! write; this file only asks, and explains a refusal.
//!
//! # Delayed handshakes
//!
//! A device may give up on a frozen front end, and attach through another one. The old handshake
//! must not replace the new session later. A single writer's command therefore names the session
//! that it replaces, and the front end must learn that session *before* the device gives up:
//!
//! - If the client has sent `NBD_OPT_INFO`, the front end uses the session that it saw then. The
//!   client has received the answer, and has sent `NBD_OPT_GO` afterwards.
//! - In any case, the front end checks after the look-up that the client has not closed the socket.

use nbd_model::writer::{NO_FOLLOWERS, Place, RIGHT_LOST, TAKEN_OVER, held_by};
use nbd_model::{
    Access, FormatLevel, Rejection, SessionId, VolumeId, WriterClaim, WriterMode,
    encode_open_reader, encode_open_writer, encode_queue_writer,
};
use nbd_proto::ExportRefusal;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::export_name::Target;
use crate::limits::{REFUSAL_DELAY, REFUSAL_RETRY};
use crate::route::GroupStopped;
use crate::shard_client::{ClientInfo, SessionClient, SessionError, ShardClient};

/// Never change this text, because earlier load balancers compare all of it.
const SINGLE_WRITER: ExportRefusal = ExportRefusal::Forbidden(
    "another client is the only writer of this volume: detach that client, or attach VOLUME@ro",
);

const SHARED_WRITERS: ExportRefusal = ExportRefusal::Forbidden(
    "other clients have this volume attached for writing: `nbdctl session list` shows them",
);

pub(super) const RIGHT_CHANGED: ExportRefusal =
    ExportRefusal::Platform("the volume's writer has changed during the handshake: try again");

const STANDBY: ExportRefusal = ExportRefusal::Forbidden(
    "this volume is a standby, and only its mirror writes to it: attach VOLUME@ro, or run \
     `nbdctl volume promote VOLUME`",
);

const NO_ROUND: ExportRefusal = ExportRefusal::Platform(
    "this standby has no complete round yet: let `nbdctl mirror` finish one",
);

pub(super) const ROUND_CHANGED: ExportRefusal =
    ExportRefusal::Platform("the standby has changed during the handshake: try again");

/// The refusal is temporary, so that a device waits for the copy.
const UNFINISHED: ExportRefusal = ExportRefusal::Platform(
    "a restore, import or copy has not finished this volume: wait for that command, or repeat it",
);

const LEVEL_TOO_LOW: ExportRefusal = ExportRefusal::Unsupported(
    "@ro and @single need format level 3: upgrade all nodes, and run `nbdctl cluster upgrade`",
);

const NO_QUEUES: ExportRefusal = ExportRefusal::Unsupported(
    "live migration needs format level 7: upgrade all nodes, and run `nbdctl cluster upgrade`",
);

const QUEUE_FULL: ExportRefusal = ExportRefusal::Platform(
    "the volume has 8 writers, or its shard has too many sessions: detach a waiting writer",
);

pub(super) const ONLY_DESCRIBED: ExportRefusal =
    ExportRefusal::Invalid("a name that ends with ,place cannot be attached: use NBD_OPT_INFO");

/// What the leader knows of a client's writer ID.
#[derive(Debug, Clone, Copy)]
pub(super) struct Standing {
    /// The session that the client's claim must name.
    pub(super) replaces: SessionId,
    pub(super) is_waiting: bool,
    pub(super) place: Place,
    /// Whether the shard's format level counts claims.
    pub(super) counts_claims: bool,
}

/// What a client wants to open.
#[derive(Debug)]
pub(super) struct OpenRequest<'a> {
    pub(super) shard: &'a ShardClient,
    pub(super) volume: VolumeId,
    pub(super) target: Target<'a>,
    pub(super) client: &'a ClientInfo,
    pub(super) standing: Standing,
}

/// Checks that the shard supports the target's access. Looks the client up among the writers
/// of `volume`. A shared writer needs neither, and asks nothing.
pub(super) async fn standing(
    shard: &ShardClient,
    target: &Target<'_>,
    volume: Option<VolumeId>,
) -> Result<Standing, ExportRefusal> {
    if target.access == Access::Shared {
        return Ok(Standing {
            replaces: SessionId::NONE,
            is_waiting: false,
            place: Place::None,
            counts_claims: false,
        });
    }
    let (level, too_low) = match target.mode {
        WriterMode::Migratable | WriterMode::Incoming | WriterMode::Place => {
            (FormatLevel::HEALING, NO_QUEUES)
        }
        WriterMode::Plain | WriterMode::Resume => (FormatLevel::WRITERS, LEVEL_TOO_LOW),
    };
    let volume = volume.unwrap_or(VolumeId(0));
    let refuse_at = Instant::now() + REFUSAL_DELAY;
    loop {
        let state = shard.writer(volume).await.map_err(|GroupStopped| ExportRefusal::Shutdown)?;
        if state.level >= level {
            let replaces = state.queue.replaced_by(state.right, target.writer(), target.mode);
            let replaces = state.queue.first_claim(state.right, state.level).unwrap_or(replaces);
            let place = state.queue.place_of(state.right, target.writer());
            let is_waiting = state.queue.is_waiting(replaces);
            let counts_claims = state.level >= FormatLevel::HEALING;
            return Ok(Standing { replaces, is_waiting, place, counts_claims });
        }
        if Instant::now() >= refuse_at {
            return Err(too_low);
        }
        sleep(REFUSAL_RETRY).await;
    }
}

/// Opens a session. Stores the session in `slot` first, so that the caller closes it even if this
/// future is cancelled.
pub(super) async fn open(
    request: &OpenRequest<'_>,
    slot: &mut Option<SessionClient>,
) -> Result<(), ExportRefusal> {
    let refuse_at = Instant::now() + REFUSAL_DELAY;
    loop {
        let rejection = match try_open(request, slot).await {
            Ok(()) => return Ok(()),
            Err(SessionError::Stopped(GroupStopped)) => return Err(ExportRefusal::Shutdown),
            Err(SessionError::Damaged) => unreachable!("a new session has no pending write"),
            Err(SessionError::Ended(rejection)) => rejection,
        };
        *slot = None;
        let may_be_leaving = matches!(rejection, Rejection::Attached | Rejection::SharedWriters);
        if !may_be_leaving || Instant::now() >= refuse_at {
            return Err(refusal(request, rejection).await);
        }
        sleep(REFUSAL_RETRY).await;
    }
}

async fn try_open(
    request: &OpenRequest<'_>,
    slot: &mut Option<SessionClient>,
) -> Result<(), SessionError> {
    let OpenRequest { shard, volume, target, client, standing } = *request;
    let client = slot.insert(SessionClient::new(shard.clone(), volume, client.clone()));
    let (session, owner, replaces) = (client.id(), shard.owner(), standing.replaces);
    let (resumes, is_incoming) =
        (target.mode == WriterMode::Resume, target.mode == WriterMode::Incoming);
    client.may_wait = is_incoming || standing.is_waiting;
    let command = match target.access {
        Access::Shared => return client.open().await,
        Access::ReadOnly => encode_open_reader(session, volume, owner),
        Access::Single(writer) => {
            let claim = WriterClaim { session, volume, owner, writer, resumes, replaces };
            if is_incoming || target.mode == WriterMode::Migratable {
                encode_queue_writer(&claim, is_incoming)
            } else {
                encode_open_writer(&claim)
            }
        }
    };
    client.open_with(&command, target.is_single()).await
}

async fn refusal(request: &OpenRequest<'_>, rejection: Rejection) -> ExportRefusal {
    let OpenRequest { shard, volume, target, .. } = *request;
    let is_incoming = target.mode == WriterMode::Incoming;
    let refusal = match rejection {
        Rejection::Attached if is_incoming => ExportRefusal::Forbidden(NO_FOLLOWERS),
        Rejection::LimitReached if is_incoming => QUEUE_FULL,
        // No list of sessions shows a writer without a connection, and nobody can detach it.
        Rejection::Attached => match shard.writer(volume).await.map(|it| it.absent_holder) {
            Ok(Some(holder)) => ExportRefusal::Held(held_by(&holder)),
            _ => SINGLE_WRITER,
        },
        Rejection::SharedWriters => SHARED_WRITERS,
        Rejection::Standby if target.access == Access::ReadOnly => NO_ROUND,
        Rejection::Standby => STANDBY,
        Rejection::Unfinished => UNFINISHED,
        Rejection::RightLost => match standing(shard, &target, Some(volume)).await {
            Ok(Standing { place: Place::TakenOver, .. }) => ExportRefusal::Forbidden(TAKEN_OVER),
            _ => ExportRefusal::Forbidden(RIGHT_LOST),
        },
        Rejection::RightChanged | Rejection::UnknownSession => RIGHT_CHANGED,
        Rejection::UnknownVolume => ExportRefusal::Unknown,
        _ => {
            warn!(%rejection, "cannot open a session");
            // A device gives up after `ERR_POLICY`, but the limit of sessions is temporary.
            return match target.access {
                Access::Shared => ExportRefusal::Policy,
                _ => ExportRefusal::Platform("the volume's shard cannot open another session now"),
            };
        }
    };
    info!(volume = target.volume, %rejection, "attach refused");
    refusal
}
