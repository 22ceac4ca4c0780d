//! Shows the forms, and passes submitted forms to the handlers of the API.

use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::{Extension, Json};
use nbd_api::{IDEMPOTENCY_KEY, ProblemType, Snapshot, VolumeDetails};
use nbd_console::{Action, FormPage, FormValues, Frame};
use nbd_service::{ByteSize, HumanDuration};
use serde_json::{Map, Value};

use super::{Submitted, fields, html, params, survey, with_health};
use crate::http::guard::AuditBody;
use crate::http::input::{self, Body, Fields, OptionalBody, Params, Segments};
use crate::http::problem::{AuditOutcome, ErrorResponse, status_and_title};
use crate::http::scope::Scope;
use crate::http::{Api, nodes, operations, placement, sessions, shards, snapshots, volumes};
use crate::overview::{members, node_of};

/// Shows a form. The query can fill its fields, which the script uses to update the command.
pub(super) async fn form(
    api: Scope,
    Extension(frame): Extension<Frame>,
    query: Params,
) -> Result<Response, ErrorResponse> {
    if !frame.may_change {
        let detail = "this token is for reading only: log in with an admin token to make changes";
        return Err(ErrorResponse::new(ProblemType::Forbidden, detail));
    }
    let action = action(&frame, &query)?;
    let mut values = FormValues { key: new_key(), ..FormValues::parse(|name| query.one(name)) };
    if action == Action::CreateVolume && values.name.is_empty() {
        values.name = api.prefix();
    }
    let mut page = blank_page(&api, frame, action, values);
    add_facts(&api, &mut page).await?;
    if query.one("iops_limit").is_none() {
        fill_limits(&mut page);
    }
    Ok(html(&page))
}

/// Makes the change. After a failure, shows the form again with the user's values.
pub(super) async fn submit(
    api: Scope,
    Extension(frame): Extension<Frame>,
    Extension(audit_body): Extension<AuditBody>,
    query: Params,
    submitted: Submitted,
) -> Result<Response, ErrorResponse> {
    let (action, fields) = (action(&frame, &query)?, fields(submitted)?);
    let values = FormValues::parse(|name| fields.one(name));
    audit_body.set(&audited(&values));
    let problem = match run(&api, action.clone(), &values).await {
        Ok(()) => return Ok(Redirect::to(&action.result_link(&values)).into_response()),
        // No other values would help.
        Err(failure) if failure.is_not_found() => return Err(failure),
        Err(failure) => failure.problem().clone(),
    };
    let mut page = blank_page(&api, frame, action, values);
    // The key belongs to a change with other values, so it would also fail for every new name.
    if problem.kind == ProblemType::KeyReused {
        page.values.key = new_key();
    }
    // A second wait for the same shard could outlast the connection.
    if problem.kind != ProblemType::Unavailable {
        // The first problem matters more than a failure to describe its background.
        let _ = add_facts(&api, &mut page).await;
    }
    let (status, _) = status_and_title(problem.kind);
    let outcome = Extension(AuditOutcome(problem.detail.clone()));
    page.problem = Some(problem);
    Ok((status, outcome, html(&page)).into_response())
}

fn new_key() -> String {
    format!("{:032x}", rand::random::<u128>())
}

fn action(frame: &Frame, query: &Params) -> Result<Action, ErrorResponse> {
    let detail = "the address is incomplete: use the buttons of the console";
    Action::parse(&frame.path, |name| query.one(name))
        .ok_or_else(|| ErrorResponse::new(ProblemType::Malformed, detail))
}

fn blank_page(api: &Api, frame: Frame, action: Action, values: FormValues) -> FormPage {
    FormPage {
        frame,
        action,
        values,
        volume: None,
        snapshot: None,
        default_size: api.cluster.config().volumes().default_size.bytes(),
        nodes: Vec::new(),
        cautions: Vec::new(),
        problem: None,
    }
}

/// Adds what the user should know before the change.
async fn add_facts(api: &Scope, page: &mut FormPage) -> Result<(), ErrorResponse> {
    let (overview, added) = tokio::join!(survey(api), add_subject(api, page));
    page.frame = with_health(page.frame.clone(), api, &overview);
    added
}

/// Adds the facts about what the action changes.
async fn add_subject(api: &Scope, page: &mut FormPage) -> Result<(), ErrorResponse> {
    match &page.action {
        Action::DeleteSnapshot { volume, name, id } => {
            page.snapshot = Some(snapshot(api, volume, name, id).await?)
        }
        Action::GrowVolume { name }
        | Action::LimitVolume { name }
        | Action::TakeSnapshot { volume: name } => {
            page.volume = Some(volume(api, name, None).await?)
        }
        Action::DeleteVolume { name, id } => page.volume = Some(volume(api, name, Some(id)).await?),
        Action::ReplaceReplica { shard, .. } => {
            let shard = input::shard(shard, &api.cluster.shards())?;
            let status = api.cluster.shard(shard, api.list_deadline()).await?;
            let config = api.cluster.config();
            let candidates = match api.cluster.followed_map() {
                Some(map) => map.nodes.keys().cloned().collect(),
                None => config.replicas(shard).to_vec(),
            };
            let is_free = |node: &String| members(&status).all(|member| node_of(member) != node);
            page.nodes = candidates.iter().map(ToString::to_string).filter(is_free).collect();
        }
        Action::DrainNode { node } => {
            let asked = params(&[("node", node)]);
            let Json(check) = nodes::check_stop(State(Arc::clone(api)), asked).await?;
            let blockers = check.blockers.iter().filter(|blocker| blocker.hosted);
            page.cautions = blockers.map(|it| format!("without {node}, {}", it.reason)).collect();
        }
        Action::CreateVolume
        | Action::EndSession { .. }
        | Action::SplitShard { .. }
        | Action::UncordonNode { .. }
        | Action::SetZone { .. }
        | Action::RemoveNode { .. }
        | Action::SetPlacement
        | Action::CancelOperation { .. } => {}
    }
    Ok(())
}

/// Finds a volume. If `id` is given, a newer volume with the same name does not count.
async fn volume(api: &Scope, name: &str, id: Option<&str>) -> Result<VolumeDetails, ErrorResponse> {
    let name = Segments(name.to_owned());
    let Json(details) = volumes::get(api.clone(), name, params(&[])).await?;
    match id {
        Some(id) if id != details.volume.id => Err(replaced()),
        _ => Ok(details),
    }
}

/// Finds a snapshot by its id. The names must match, because the form shows them to the user.
async fn snapshot(
    api: &Scope,
    volume: &str,
    name: &str,
    id: &str,
) -> Result<Snapshot, ErrorResponse> {
    let Json(found) = snapshots::get(api.clone(), Segments(id.to_owned()), params(&[])).await?;
    if found.volume == volume && found.name == name {
        return Ok(found);
    }
    Err(ErrorResponse::not_found(
        "the address names another snapshot: use the buttons of the console",
    ))
}

fn replaced() -> ErrorResponse {
    ErrorResponse::not_found("the volume was deleted, and another volume has its name now")
}

async fn run(api: &Scope, action: Action, values: &FormValues) -> Result<(), ErrorResponse> {
    let (scope, state, none) = (api.clone(), State(Arc::clone(api)), params(&[]));
    match action {
        Action::CreateVolume => {
            volumes::create(scope, none, key_header(values), new_volume(values)).await.map(drop)
        }
        Action::TakeSnapshot { volume } => {
            let body = new_snapshot(values);
            snapshots::create(scope, Segments(volume), none, key_header(values), body)
                .await
                .map(drop)
        }
        Action::DeleteSnapshot { volume, name, id } => {
            snapshot(api, &volume, &name, &id).await?;
            let [force, when_unused] = [values.force, values.when_unused].map(|it| it.to_string());
            let flags = params(&[("force", &force), ("when_unused", &when_unused)]);
            snapshots::delete(scope, Segments(id), flags).await.map(drop)
        }
        Action::GrowVolume { name } => {
            let body = Body(with_size(Map::new(), "size", &values.size));
            volumes::resize(scope, Segments(name), none, body).await.map(drop)
        }
        Action::LimitVolume { name } => {
            volumes::update(scope, Segments(name), none, new_limits(values)).await.map(drop)
        }
        Action::DeleteVolume { name, id } => {
            let deadline = api.deadline();
            let (shard, volume) = volumes::id_of(api, &name, deadline).await?;
            if volumes::id_text(volume) != id {
                return Err(replaced());
            }
            let (force, with_snapshots) = (values.force, values.with_snapshots);
            let request = nbd_rpc::v1::DeleteVolumeRequest {
                volume,
                force,
                with_snapshots,
                when_unused: values.when_unused,
                ..Default::default()
            };
            volumes::delete_by_id(api, shard, &name, request, deadline).await
        }
        Action::EndSession { id, shard } => {
            sessions::end(scope, Segments(id), params(&[("shard", &shard)])).await.map(drop)
        }
        Action::ReplaceReplica { shard, replica } => {
            let node = ("node".to_owned(), values.node.clone().into());
            let body = Body(Fields::new(Map::from_iter([node])));
            shards::replace_member(state, Segments((shard, replica)), none, body).await.map(drop)
        }
        Action::SplitShard { shard } => shards::split(state, Segments(shard), none).await.map(drop),
        Action::DrainNode { node } => nodes::drain(state, Segments(node), none).await.map(drop),
        Action::UncordonNode { node } => nodes::clear_cordon(api, &node).await,
        Action::SetZone { node } => {
            let zone = ("zone".to_owned(), values.zone.clone().into());
            let body = Body(Fields::new(Map::from_iter([zone])));
            placement::update_node(state, Segments(node), none, body).await.map(drop)
        }
        Action::RemoveNode { node } => {
            placement::remove_node(scope, Segments(node), none).await.map(drop)
        }
        Action::SetPlacement => {
            placement::update_cluster(state, none, new_settings(values)?).await.map(drop)
        }
        Action::CancelOperation { id } => {
            operations::cancel(scope, Segments(id), none).await.map(drop)
        }
    }
}

fn key_header(values: &FormValues) -> HeaderMap {
    let mut headers = HeaderMap::new();
    if let Some(key) = values.key.parse().ok().filter(|_| !values.key.is_empty()) {
        headers.insert(IDEMPOTENCY_KEY, key);
    }
    headers
}

fn new_volume(values: &FormValues) -> Body {
    let mut object = labelled(values);
    object.insert("name".to_owned(), values.name.clone().into());
    object.insert("description".to_owned(), values.description.clone().into());
    Body(reject_bad_label(with_size(object, "size", &values.size), values))
}

/// Puts the volume's limits into the fields, so that a change of one limit keeps the other.
fn fill_limits(page: &mut FormPage) {
    let Some(VolumeDetails { volume, .. }) = &page.volume else { return };
    let bandwidth = volume.bandwidth_limit.map(ByteSize::new);
    page.values.iops_limit = volume.iops_limit.map(|it| it.to_string()).unwrap_or_default();
    page.values.bandwidth_limit = bandwidth.map(|it| it.to_string()).unwrap_or_default();
}

fn new_limits(values: &FormValues) -> Body {
    let [iops, bandwidth] = [&values.iops_limit, &values.bandwidth_limit]
        .map(|text| if text.is_empty() { "0" } else { text.trim_end_matches("/s") });
    // The API explains what is wrong with a text that is no number.
    let iops = iops.parse::<u64>().map_or_else(|_| iops.into(), Value::from);
    let object = Map::from_iter([("iops_limit".to_owned(), iops)]);
    Body(with_size(object, "bandwidth_limit", bandwidth))
}

fn new_snapshot(values: &FormValues) -> OptionalBody {
    let mut object = labelled(values);
    if !values.name.is_empty() {
        object.insert("name".to_owned(), values.name.clone().into());
    }
    OptionalBody(reject_bad_label(Fields::new(object), values))
}

/// People write times with units, and the API takes seconds.
fn new_settings(values: &FormValues) -> Result<Body, ErrorResponse> {
    let mut object = Map::new();
    if !values.placement.is_empty() {
        object.insert("placement".to_owned(), values.placement.clone().into());
    }
    if !values.replace_after.is_empty() {
        let time = values.replace_after.parse::<HumanDuration>();
        let time =
            time.map_err(|it| ErrorResponse::invalid("/replace_after_seconds", it.to_string()))?;
        object.insert("replace_after_seconds".to_owned(), time.get().as_secs().into());
    }
    Ok(Body(Fields::new(object)))
}

/// An object with the field `labels`.
fn labelled(values: &FormValues) -> Map<String, Value> {
    let pairs = values.label_lines().filter_map(|line| line.split_once('='));
    let labels = pairs.map(|(name, value)| (name.to_owned(), value.into())).collect();
    Map::from_iter([("labels".to_owned(), Value::Object(labels))])
}

fn reject_bad_label(mut fields: Fields, values: &FormValues) -> Fields {
    if let Some(line) = values.label_lines().find(|line| !line.contains('=')) {
        fields.reject("/labels", format!("{line:?} is not key=value"));
    }
    fields
}

/// Adds the size, unless it is empty. People write sizes with units, and the API takes bytes.
fn with_size(mut object: Map<String, Value>, field: &str, size: &str) -> Fields {
    let parsed = (!size.is_empty()).then(|| size.parse::<ByteSize>());
    if let Some(Ok(size)) = &parsed {
        object.insert(field.to_owned(), size.bytes().into());
    }
    let mut fields = Fields::new(object);
    if let Some(Err(error)) = parsed {
        fields.reject(&format!("/{field}"), error.to_string());
    }
    fields
}

/// The values that the user has set, for the audit line.
fn audited(values: &FormValues) -> Value {
    let FormValues {
        name,
        size,
        iops_limit,
        bandwidth_limit,
        description,
        labels,
        node,
        force,
        with_snapshots,
        when_unused,
        zone,
        placement,
        replace_after,
        key: _,
    } = values;
    let texts = [
        ("name", name),
        ("size", size),
        ("iops_limit", iops_limit),
        ("bandwidth_limit", bandwidth_limit),
        ("description", description),
        ("labels", labels),
        ("node", node),
        ("zone", zone),
        ("placement", placement),
        ("replace_after", replace_after),
    ];
    let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
    let texts = texts.map(|(field, text)| (field, Value::from(text.as_str())));
    let flags =
        [("force", force), ("with_snapshots", with_snapshots), ("when_unused", when_unused)];
    let flags = flags.into_iter().filter(|(_, is_set)| **is_set);
    texts.chain(flags.map(|(field, _)| (field, Value::Bool(true)))).collect()
}
