//! Passes the forms for backups, notifications and quotas to the handlers of the API.

use axum::Json;
use axum::http::header;
use axum::response::Response;
use nbd_api::ProblemType;
use nbd_console::{FormValues, Upkeep};
use nbd_service::ByteSize;
use serde_json::{Map, Value};

use super::bodies::seconds;
use super::values::{Outcome, params};
use crate::background::Context;
use crate::http::input::{Body, Fields, Params, Segments};
use crate::http::{jobs, projects, receivers, repositories};
use crate::service::problem::ErrorResponse;

type Object = Map<String, Value>;

const JOB_OPTIONS: [&str; 8] = [
    "at",
    "time_zone",
    "every_seconds",
    "keep",
    "keep_deleted_seconds",
    "labels",
    "limit_rate",
    "together",
];

/// `submitted` also has the secrets, which `values` lacks.
pub(super) async fn run(
    api: Context,
    change: Upkeep,
    values: &FormValues,
    submitted: &Params,
) -> Result<Outcome, ErrorResponse> {
    let mut object = Object::new();
    for (field, text) in values.upkeep.of(&change) {
        object.insert(field.to_owned(), converted(field, text, values)?);
    }
    let (none, body) = (params(&[]), |object| Body(Fields::new(object)));
    let done = match change {
        Upkeep::Restore { repository, volume, id } => {
            object.insert("volume".to_owned(), volume.into());
            object.insert("backup".to_owned(), id.into());
            let answer = repositories::restore(api, Segments(repository), none, body(object));
            return Ok(started(&answer.await.map_err(mark_new_name)?));
        }
        Upkeep::Overwrite { repository, volume, id } => {
            let fields =
                [("volume", volume.into()), ("backup", id.into()), ("overwrite", true.into())];
            object.extend(fields.map(|(name, value)| (name.to_owned(), value)));
            let answer = repositories::restore(api, Segments(repository), none, body(object));
            return Ok(started(&answer.await?));
        }
        Upkeep::BackUp { volume } => {
            let repository = Segments(values.upkeep.get("repository").to_owned());
            let object = Object::from_iter([("volumes".to_owned(), vec![volume].into())]);
            let answer = repositories::back_up(api.scope, repository, none, body(object));
            return Ok(started(&answer.await?));
        }
        Upkeep::EditJob { name } => {
            // An emptied field removes its setting.
            for field in JOB_OPTIONS {
                object.entry(field).or_insert(Value::Null);
            }
            jobs::update(api.scope, Segments(name), none, body(object)).await.map(drop)
        }
        Upkeep::AddJob => {
            let replace = object.remove("replace").is_some().to_string();
            jobs::add(api.scope, params(&[("replace", &replace)]), body(object)).await.map(drop)
        }
        Upkeep::RunJob { name } => {
            let (_, Json(operation)) = jobs::run(api.scope, Segments(name), none).await?;
            return Ok(Outcome::Started(operation.id));
        }
        Upkeep::RemoveJob { name } => jobs::remove(api.scope, Segments(name), none).await.map(drop),
        Upkeep::AddRepository => {
            let object = with_credentials(object, submitted)?;
            repositories::add(api, none, body(object)).await.map(drop).map_err(mark_key_file)
        }
        Upkeep::RemoveRepository { name } => {
            repositories::remove(api.scope, Segments(name), none).await.map(drop)
        }
        Upkeep::AddReceiver => {
            object.insert("url".to_owned(), secret(submitted, "url").into());
            receivers::add(api.scope, none, body(object)).await.map(drop)
        }
        Upkeep::TestReceiver { name } => {
            let Json(delivery) = receivers::test(api, Segments(name), none).await?;
            let failed = |cause: String| {
                Err(ErrorResponse::conflict(format!("the test has failed: {cause}")))
            };
            delivery.error.map_or(Ok(()), failed)
        }
        Upkeep::RemoveReceiver { name } => {
            receivers::remove(api.scope, Segments(name), none).await.map(drop)
        }
        Upkeep::Pause => receivers::pause(api, none, body(object)).await.map(drop),
        Upkeep::SetQuota => {
            object.remove("name");
            if object.is_empty() {
                return Err(ErrorResponse::invalid("/quota", "enter at least one of the limits"));
            }
            projects::update(api.scope, Segments(values.name.clone()), none, body(object))
                .await
                .map(drop)
        }
    };
    done.map(|()| Outcome::Changed)
}

/// The API's value for the text of a field.
fn converted(field: &str, text: &str, values: &FormValues) -> Result<Value, ErrorResponse> {
    let invalid = |detail: &str| ErrorResponse::invalid(&format!("/{field}"), detail);
    Ok(match field {
        "quota" | "max_volumes" if text == "none" => Value::Null,
        "limit_rate" => nbd_api_client::parse_bandwidth(text).map_err(|it| invalid(&it))?.into(),
        "quota" => {
            let size = text.parse::<ByteSize>();
            size.map_err(|error| invalid(&error.to_string()))?.bytes().into()
        }
        "max_volumes" => {
            text.parse::<u64>().map_err(|_| invalid("enter a number, or none"))?.into()
        }
        "labels" => pairs(field, text)?,
        "to" => values.upkeep.recipients().collect(),
        "replace" => values.replace.into(),
        "together" | "create" => (text == "true").into(),
        _ if field.ends_with("seconds") => seconds(field, text)?,
        _ => text.into(),
    })
}

/// An object from lines of `NAME=value`. The error quotes nothing, because a line may be a secret.
fn pairs(field: &str, text: &str) -> Result<Value, ErrorResponse> {
    let mut object = Object::new();
    for (index, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
        let Some((name, value)) = line.split_once('=') else {
            let detail = format!("line {} needs = between its name and its value", index + 1);
            return Err(ErrorResponse::invalid(&format!("/{field}"), detail));
        };
        object.insert(name.trim().to_owned(), value.trim().into());
    }
    Ok(object.into())
}

fn secret<'a>(submitted: &'a Params, field: &str) -> Option<&'a str> {
    submitted.one(field).map(str::trim).filter(|text| !text.is_empty())
}

fn with_credentials(mut object: Object, submitted: &Params) -> Result<Object, ErrorResponse> {
    if !object.contains_key("location") {
        let detail = "enter a location, and put no credentials into it";
        return Err(ErrorResponse::invalid("/location", detail));
    }
    let variables = pairs("variables", submitted.one("variables").unwrap_or_default())?;
    object.insert("variables".to_owned(), variables);
    for (name, field) in [("key", "key_file"), ("ca_certificates", "ca_certificates")] {
        object.extend(secret(submitted, field).map(|text| (name.to_owned(), Value::from(text))));
    }
    Ok(object)
}

/// Moves an error of the key to its field in the form.
fn mark_key_file(failure: ErrorResponse) -> ErrorResponse {
    match failure.problem().errors.as_slice() {
        [error] if error.field == "/key" => ErrorResponse::invalid("/key_file", &error.detail),
        _ => failure,
    }
}

/// The API's advice names flags of `nbdctl`, which the form lacks.
fn mark_new_name(failure: ErrorResponse) -> ErrorResponse {
    match failure.problem().kind {
        ProblemType::VolumeExists => {
            ErrorResponse::invalid("/new_name", "a volume has this name: choose another")
        }
        _ => failure,
    }
}

/// The operation to which a handler's answer points.
fn started(answer: &Response) -> Outcome {
    let location = answer.headers().get(header::LOCATION).and_then(|value| value.to_str().ok());
    let id = location.and_then(|location| location.rsplit('/').next());
    Outcome::Started(id.unwrap_or_default().to_owned())
}
