//! Handlers for `/sessions`, and for the fence that ends a single writer.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use nbd_access::Principal;
use nbd_api::time::from_millis;
use nbd_api::{Attachment, Fenced, LostSession, Page, Session, Timestamp, Writer, Writers};
use nbd_health::cluster::{CallError, Route, fan_out};
use nbd_health::paging::{cursor, merge_shards};
use nbd_model::{EventKind, ShardId, WriterId};
use nbd_rpc::v1::{self, Event};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::input::{Params, Segments};
use crate::limits::PAGE_MAX;
use crate::service::problem::{ErrorResponse, require_any_shard};
use crate::service::scope::Scope;
use crate::service::snapshots::id_of_export;
use crate::service::state::Deadline;
use crate::service::views::{counts, id_of_bytes};
use crate::service::volumes::id_of;

/// The content of a cursor: the id of the last session on the previous page.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Cursor {
    session: String,
}

/// Parses a session id: exactly 32 lowercase hexadecimal digits.
fn parse_id(text: &str) -> Option<u128> {
    let id = u128::from_str_radix(text, 16).ok()?;
    (format!("{id:032x}") == text).then_some(id)
}

fn timestamp(millis: u64) -> Timestamp {
    from_millis(millis).unwrap_or(Timestamp::UNIX_EPOCH)
}

fn view(shard: ShardId, leader: &str, session: v1::SessionView) -> Session {
    let attachment = session.attachment.map(|at| Attachment {
        client: at.client,
        tls: at.tls,
        certificate: at.tls.then(|| Principal::decode(&at.certificate).to_string()),
        via: at.via,
        leader: leader.to_owned(),
        since: timestamp(at.since_ms),
        attached: timestamp(at.attached_ms),
        counts: counts(at.counts.unwrap_or_default()),
        pending: at.pending,
        local_reads: at.local_reads,
    });
    Session {
        id: format!("{:032x}", id_of_bytes(&session.id)),
        volume: session.name,
        shard: shard.0,
        epoch: session.epoch,
        read_only: session.read_only,
        single_writer: session.single_writer,
        waiting: session.waiting,
        writer_id: Some(session.writer_id).filter(|id| !id.is_empty()),
        attachment,
        lost: session.lost_expires_in_ms.map(|ms| LostSession { expires_in_seconds: ms / 1000 }),
    }
}

/// List sessions
///
/// Lists attached and detached sessions in pages, sorted by id.
#[utoipa::path(
    get, path = "/sessions", tag = "sessions", operation_id = "listSessions",
    params(
        ("volume" = Option<String>, Query, description =
            "Only sessions of this volume and its snapshots, or of `VOLUME@SNAPSHOT`."),
        ("shard" = Option<u32>, Query, description = "Only sessions of this shard."),
        ("limit" = Option<u32>, Query, description = "Maximum sessions per page.",
            minimum = 1, maximum = 1000),
        ("cursor" = Option<String>, Query, description = "`next` of the previous page."),
    ),
    responses((status = 200, description = "A page of sessions.", body = Page<Session>))
)]
pub(super) async fn list(api: Scope, params: Params) -> Result<Json<Page<Session>>, ErrorResponse> {
    params.only(&["volume", "shard", "limit", "cursor"], &[])?;
    let limit = params.limit()?;
    let wanted = params.shard(&api.cluster.shards())?;
    let after = params.cursor::<Cursor>()?.map(|cursor| {
        parse_id(&cursor.session).ok_or_else(|| {
            ErrorResponse::malformed("cursor", "is not a valid cursor for this list")
        })
    });
    let after = after.transpose()?;
    let (mut only, mut volume) = (wanted, 0);
    if let Some(name) = params.one("volume") {
        let (shard, id) = id_of_export(&api, name, api.deadline()).await?;
        if wanted.is_some_and(|wanted| wanted != shard) {
            return Ok(Json(Page { items: Vec::new(), next: None, missing_shards: Vec::new() }));
        }
        (only, volume) = (Some(shard), id);
    }
    // If the request selects one shard, an unreachable shard is an error instead of a partial list.
    let single_shard = only.is_some();
    let time = if single_shard { api.cluster.deadline() } else { api.list_deadline() };
    let page = merge_shards(
        &api.cluster,
        only,
        limit as usize,
        after,
        |(_, session): &(ShardId, v1::SessionView)| id_of_bytes(&session.id),
        |route, after, limit| {
            let after = after.map(|after: u128| after.to_be_bytes().to_vec().into());
            let after = after.unwrap_or_default();
            let request = v1::ListSessionsRequest { target: None, volume, after, limit };
            fetch_own(api.clone(), route, time, request)
        },
    )
    .await?;
    if single_shard && let Some(shard) = page.missing.first() {
        return Err(ErrorResponse::unavailable(format!("shard {shard} does not answer")));
    }
    require_any_shard(page.asked, &page.missing)?;
    let leaders = leaders(&api, &page.items).await;
    let last = page.items.last().filter(|_| page.more);
    let next = last
        .map(|(_, last)| cursor(&Cursor { session: format!("{:032x}", id_of_bytes(&last.id)) }));
    let items = page.items.into_iter().map(|(shard, session)| {
        let leader = leaders.iter().find(|(led, _)| *led == shard);
        view(shard, leader.map_or("", |(_, leader)| leader), session)
    });
    Ok(Json(Page { items: items.collect(), next, missing_shards: page.missing }))
}

/// Fetches the next sessions of the caller's volumes, and whether more may follow.
async fn fetch_own(
    api: Scope,
    route: Route,
    time: Duration,
    mut request: v1::ListSessionsRequest,
) -> Result<(Vec<(ShardId, v1::SessionView)>, bool), CallError> {
    let deadline = Deadline(Instant::now() + time);
    loop {
        let (shard, page) =
            api.cluster.list_sessions(route.clone(), deadline.left(), request.clone()).await?;
        let last = page.sessions.last().filter(|_| page.more).map(|last| last.id.clone());
        let own = page.sessions.into_iter().filter(|session| api.caller.manages(&session.name));
        let own = Vec::from_iter(own.map(|session| (shard, session)));
        match last {
            Some(last) if own.is_empty() => (request.after, request.limit) = (last, PAGE_MAX),
            _ => return Ok((own, page.more)),
        }
    }
}

/// Ends a session in one shard. One on a volume of another project looks like a missing one.
async fn end_own(api: Scope, route: Route, id: u128) -> Result<(), CallError> {
    let deadline = api.deadline();
    if api.caller.project.is_some() {
        let after = id.saturating_sub(1).to_be_bytes().to_vec().into();
        let request = v1::ListSessionsRequest { target: None, volume: 0, after, limit: 1 };
        let (_, next) = api.cluster.list_sessions(route.clone(), deadline.left(), request).await?;
        if !next.sessions.iter().any(|it| id_of_bytes(&it.id) == id && api.caller.manages(&it.name))
        {
            return Err(CallError::NotFound { message: String::new(), repeated: false });
        }
    }
    let session = id.to_be_bytes().to_vec().into();
    let request = v1::EndSessionRequest { target: None, session, keeps_right: false };
    let export = api.cluster.end_session(route, deadline.left(), request).await?.name;
    let volume = export.rsplit_once('@').map_or(&*export, |(volume, _)| volume);
    api.record(
        Event::of(EventKind::SessionEnded, format!("ended session {id:032x}")).of_volume(volume),
    );
    Ok(())
}

/// Fetches the leader's node for each shard that has an attached session in `sessions`.
async fn leaders(api: &Scope, sessions: &[(ShardId, v1::SessionView)]) -> Vec<(ShardId, String)> {
    let attached = sessions.iter().filter(|(_, session)| session.attachment.is_some());
    let shards: std::collections::BTreeSet<_> = attached.map(|(shard, _)| *shard).collect();
    let time = api.list_deadline();
    let replies = fan_out(shards, |shard| {
        let cluster = api.cluster.clone();
        async move {
            let reply = cluster.shard(shard, time).await.ok()?;
            Some((shard, nbd_health::overview::leader(&reply)?))
        }
    });
    replies.await.into_iter().flatten().collect()
}

/// End a session
///
/// Disconnects the client. The session cannot be resumed, but the client can attach again with a
/// new session. A device does that at once; a fence keeps it out.
#[utoipa::path(
    delete, path = "/sessions/{id}", tag = "sessions", operation_id = "endSession",
    params(
        ("id" = String, Path, description = "The session's id: 32 hexadecimal digits."),
        ("shard" = Option<u32>, Query, description =
            "The session's shard. If omitted, all shards are searched."),
    ),
    responses((status = 204, description = "The session was ended."))
)]
pub(super) async fn end(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
) -> Result<StatusCode, ErrorResponse> {
    params.only(&["shard"], &[])?;
    let unknown = || ErrorResponse::not_found(format!("there is no session {id:?}"));
    let given = params.shard(&api.cluster.shards())?;
    let session = parse_id(&id).ok_or_else(unknown)?;
    // After a retry, "not found" can mean that an earlier attempt ended the session.
    let (api, maybe_ended) = (&api, &AtomicBool::new(false));
    let search = api.cluster.with_all_shards(|all| async move {
        let mut shards = all.ids();
        // A split may have moved the session since the caller has listed it.
        shards.retain(|shard| given.is_none_or(|given| all.descends_from(*shard, given)));
        let mut failure = None;
        for answer in fan_out(shards, |it| end_own(api.clone(), all.route(it), session)).await {
            match answer {
                Ok(()) => return Ok(true),
                Err(CallError::NotFound { repeated, .. }) => {
                    maybe_ended.fetch_or(repeated, Ordering::Relaxed);
                }
                Err(split @ CallError::Split { repeated, .. }) => {
                    maybe_ended.fetch_or(repeated, Ordering::Relaxed);
                    failure = Some(split);
                }
                Err(error @ CallError::Unavailable { .. }) => failure = failure.or(Some(error)),
                Err(error) => return Err(error),
            }
        }
        // The session may be gone as requested. Whether it ever existed is then unknown.
        failure.map_or_else(|| Ok(maybe_ended.load(Ordering::Relaxed)), Err)
    });
    if search.await? { Ok(StatusCode::NO_CONTENT) } else { Err(unknown()) }
}

/// Fence a volume's single writer
///
/// Ends the session and the right of the last single writer, whether it is connected or not. That
/// writer cannot resume, so its device fails. Other writers may attach at once. Readers and shared
/// writers stay attached. All waiting writers end too.
#[utoipa::path(
    post, path = "/volumes/{name}/fence", tag = "volumes", operation_id = "fenceVolume",
    params(("name" = String, Path, description = "The volume's name, percent-encoded.")),
    responses((status = 200, description = "No earlier single writer can write.", body = Fenced))
)]
pub(super) async fn fence(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Json<Fenced>, ErrorResponse> {
    params.none()?;
    let deadline = api.deadline();
    let (shard, volume) = id_of(&api, &name, deadline).await?;
    let request = v1::FenceVolumeRequest { target: None, volume };
    let reply = api.cluster.fence_volume(shard, deadline.left(), request).await?;
    if reply.fenced {
        let event = Event::of(EventKind::VolumeFenced, "fenced the volume's single writer");
        api.record(event.of_volume(&name).of_shard(shard));
    }
    let writer_id = Some(reply.writer_id).filter(|id| !id.is_empty());
    Ok(Json(Fenced { fenced: reply.fenced, writer_id }))
}

/// List a volume's single writers
///
/// Lists each single writer that writes, waits or could resume, in the order of the queue. The
/// answer is never stale.
#[utoipa::path(
    get, path = "/volumes/{name}/writers", tag = "volumes", operation_id = "listWriters",
    params(("name" = String, Path, description = "The volume's name, percent-encoded.")),
    responses((status = 200, description = "The single writers.", body = Writers))
)]
pub(super) async fn writers(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Json<Writers>, ErrorResponse> {
    params.none()?;
    let deadline = api.deadline();
    let (shard, volume) = id_of(&api, &name, deadline).await?;
    let request = v1::ListWritersRequest { target: None, volume };
    let reply = api.cluster.list_writers(shard, deadline.left(), request).await?;
    let writers = reply.writers.into_iter().map(|writer| {
        let v1::WriterView { id, waiting, migratable, held, silent } = writer;
        Writer { id: Some(id).filter(|id| !id.is_empty()), waiting, migratable, held, silent }
    });
    Ok(Json(Writers { writers: writers.collect() }))
}

/// Fence one writer
///
/// Ends the session and the right of the writer with this ID, so that it cannot resume. No other
/// writer is affected. `fenced` is false if the volume has no such writer any more.
#[utoipa::path(
    post, path = "/volumes/{name}/writers/{id}/fence", tag = "volumes",
    operation_id = "fenceWriter",
    params(
        ("name" = String, Path, description = "The volume's name, percent-encoded."),
        ("id" = String, Path, description = "The writer ID: 32 hexadecimal digits."),
    ),
    responses((status = 200, description = "This writer cannot write.", body = Fenced))
)]
pub(super) async fn fence_writer(
    api: Scope,
    Segments((name, id)): Segments<(String, String)>,
    params: Params,
) -> Result<Json<Fenced>, ErrorResponse> {
    params.none()?;
    let deadline = api.deadline();
    let (shard, volume) = id_of(&api, &name, deadline).await?;
    if id.parse::<WriterId>().is_err() {
        let rule = "must have 32 lower-case hexadecimal digits, not all of them 0";
        return Err(ErrorResponse::malformed("id", rule));
    }
    let request = v1::FenceWriterRequest { target: None, volume, writer_id: id.clone() };
    let fenced = api.cluster.fence_writer(shard, deadline.left(), request).await?.fenced;
    if fenced {
        let event = Event::of(EventKind::VolumeFenced, format!("fenced writer {id}"));
        api.record(event.of_volume(&name).of_shard(shard));
    }
    Ok(Json(Fenced { fenced, writer_id: fenced.then_some(id) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_have_one_spelling() {
        let text = "00000000000000000000000000000abc";
        assert_eq!(parse_id(text), Some(0xabc));
        for bad in
            ["", "abc", "00000000000000000000000000000ABC", "+0000000000000000000000000000abc"]
        {
            assert_eq!(parse_id(bad), None, "{bad}");
        }
    }
}
