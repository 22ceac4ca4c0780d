//! Turns the values of a form into the request for a handler of the API, and back.

use axum::http::HeaderMap;
use nbd_api::enrolment::InvitationKind;
use nbd_api::{IDEMPOTENCY_KEY, Volume, VolumeDetails};
use nbd_console::{Action, FormPage, FormValues};
use nbd_service::{ByteSize, HumanDuration};
use serde_json::{Map, Value};

use crate::http::input::{Body, Fields, OptionalBody};
use crate::service::problem::ErrorResponse;

pub(super) fn key_header(values: &FormValues) -> HeaderMap {
    let mut headers = HeaderMap::new();
    if let Some(key) = values.key.parse().ok().filter(|_| !values.key.is_empty()) {
        headers.insert(IDEMPOTENCY_KEY, key);
    }
    headers
}

pub(super) fn new_volume(values: &FormValues) -> Body {
    let mut object = labelled(values);
    object.insert("name".to_owned(), values.name.clone().into());
    object.insert("description".to_owned(), values.description.clone().into());
    Body(reject_bad_label(with_size(object, "size", &values.size), values))
}

/// Puts the present settings into the fields, so that a change of one keeps the others.
pub(super) fn fill_fields(FormPage { action, values, volume, nodes, .. }: &mut FormPage) {
    values.node = nodes.first().cloned().unwrap_or_default();
    match (action, volume) {
        (Action::UndeleteVolume { name, .. } | Action::RenameVolume { name }, _) => {
            values.name.clone_from(name)
        }
        (Action::LimitVolume { .. }, Some(VolumeDetails { volume, .. })) => {
            let bandwidth = volume.bandwidth_limit.map(ByteSize::new);
            values.iops_limit = volume.iops_limit.map(|it| it.to_string()).unwrap_or_default();
            values.bandwidth_limit = bandwidth.map(|it| it.to_string()).unwrap_or_default();
        }
        (Action::EditVolume { .. }, Some(VolumeDetails { volume, .. })) => {
            // A value with a line break has no line of its own, and stays as it is.
            let labels = volume.labels.iter().filter(|(_, value)| !value.contains(['\n', '\r']));
            values.labels = labels.map(|(key, value)| format!("{key}={value}\n")).collect();
            values.old_labels.clone_from(&values.labels);
            values.description.clone_from(&volume.description);
            values.schedule = volume.snapshot_schedule.clone().unwrap_or_default();
        }
        _ => {}
    }
}

/// An object with these fields.
pub(super) fn object<const N: usize>(fields: [(&str, Value); N]) -> Fields {
    Fields::new(fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
}

/// The differences between the form and `volume`. Without a volume, only labels are set.
pub(super) fn volume_changes(values: &FormValues, volume: Option<&Volume>) -> Body {
    let set = values.new_label_lines().filter_map(|line| line.split_once('='));
    let removed = values.removed_labels().map(|key| (key, Value::Null));
    let labels: Value = set.map(|(key, value)| (key, value.into())).chain(removed).collect();
    let mut object = Map::from_iter([("labels".to_owned(), labels)]);
    if volume.is_some_and(|it| it.description.trim().replace("\r\n", "\n") != values.description) {
        object.insert("description".to_owned(), values.description.clone().into());
    }
    if volume
        .is_some_and(|it| it.snapshot_schedule.as_deref().unwrap_or_default() != values.schedule)
    {
        let schedule = Some(values.schedule.clone()).filter(|schedule| !schedule.is_empty());
        object.insert("snapshot_schedule".to_owned(), schedule.into());
    }
    Body(reject_bad_label(Fields::new(object), values))
}

pub(super) fn new_limits(values: &FormValues) -> Body {
    let [iops, bandwidth] = [&values.iops_limit, &values.bandwidth_limit]
        .map(|text| if text.is_empty() { "0" } else { text.as_str() });
    // The API explains what is wrong with a text that is no number.
    let iops = iops.parse::<u64>().map_or_else(|_| iops.into(), Value::from);
    let mut object = Map::from_iter([("iops_limit".to_owned(), iops)]);
    let bandwidth = nbd_api_client::parse_bandwidth(bandwidth);
    object.extend(bandwidth.iter().map(|it| ("bandwidth_limit".to_owned(), Value::from(*it))));
    let mut fields = Fields::new(object);
    if let Err(error) = bandwidth {
        fields.reject("/bandwidth_limit", error);
    }
    Body(fields)
}

pub(super) fn new_snapshot(values: &FormValues) -> OptionalBody {
    let mut object = labelled(values);
    if !values.name.is_empty() {
        object.insert("name".to_owned(), values.name.clone().into());
    }
    OptionalBody(reject_bad_label(Fields::new(object), values))
}

/// `selected` has the id and the name of each volume.
pub(super) fn new_group(selected: &[(String, String)], values: &FormValues) -> Body {
    Body(object([
        ("name", values.name.clone().into()),
        ("volumes", selected.iter().map(|(_, name)| name.as_str()).collect()),
        ("volume_ids", selected.iter().map(|(id, name)| (name.as_str(), id.as_str())).collect()),
    ]))
}

pub(super) fn new_settings(values: &FormValues) -> Result<Body, ErrorResponse> {
    let mut object = Map::new();
    if !values.placement.is_empty() {
        object.insert("placement".to_owned(), values.placement.clone().into());
    }
    let times = [
        ("replace_after_seconds", &values.replace_after),
        ("keep_deleted_seconds", &values.keep_deleted),
    ];
    for (field, text) in times.into_iter().filter(|(_, text)| !text.is_empty()) {
        object.insert(field.to_owned(), seconds(field, text)?);
    }
    Ok(Body(Fields::new(object)))
}

pub(super) fn new_invitation(
    kind: InvitationKind,
    values: &FormValues,
) -> Result<Body, ErrorResponse> {
    let mut object = filled(&[
        ("kind", kind.as_str()),
        ("name", values.name.as_str()),
        ("project", values.project.as_str()),
    ]);
    object.insert("replace".to_owned(), values.replace.into());
    if !values.valid_for.is_empty() {
        object.insert("seconds".to_owned(), seconds("seconds", &values.valid_for)?);
    }
    if !values.uses.is_empty() {
        let uses = values.uses.parse::<u32>();
        let uses =
            uses.map_err(|_| ErrorResponse::invalid("/uses", "enter a number, such as 2"))?;
        object.insert("uses".to_owned(), uses.into());
    }
    Ok(Body(Fields::new(object)))
}

pub(super) fn new_token(FormValues { name, role, project, .. }: &FormValues) -> Body {
    let texts = [("name", name.as_str()), ("role", role.as_str()), ("project", project.as_str())];
    Body(Fields::new(filled(&texts)))
}

/// An object with those fields that are not empty.
fn filled(texts: &[(&str, &str)]) -> Map<String, Value> {
    let given = texts.iter().filter(|(_, text)| !text.is_empty());
    given.map(|&(field, text)| (field.to_owned(), Value::from(text))).collect()
}

/// People write times with units, and the API takes seconds.
pub(super) fn seconds(field: &str, text: &str) -> Result<Value, ErrorResponse> {
    let time = text.parse::<HumanDuration>();
    let time = time.map_err(|it| ErrorResponse::invalid(&format!("/{field}"), it.to_string()))?;
    Ok(time.get().as_secs().into())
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
pub(super) fn with_size(mut object: Map<String, Value>, field: &str, size: &str) -> Fields {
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
pub(super) fn audited(action: &Action, values: &FormValues) -> Value {
    if let Action::Upkeep(change) = action {
        return values.upkeep.of(change).into_iter().collect();
    }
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
        schedule,
        keep_deleted,
        project,
        role,
        valid_for,
        uses,
        replace,
        together,
        old_labels: _,
        key: _,
        upkeep: _,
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
        ("schedule", schedule),
        ("keep_deleted", keep_deleted),
        ("project", project),
        ("role", role),
        ("valid_for", valid_for),
        ("uses", uses),
    ];
    let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
    let texts = texts.map(|(field, text)| (field, Value::from(text.as_str())));
    let flags = [
        ("force", force),
        ("with_snapshots", with_snapshots),
        ("when_unused", when_unused),
        ("replace", replace),
        ("together", together),
    ];
    let flags = flags.into_iter().filter(|(_, is_set)| **is_set);
    texts.chain(flags.map(|(field, _)| (field, Value::Bool(true)))).collect()
}
