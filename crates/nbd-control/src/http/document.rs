//! Builds the OpenAPI document from the handlers' annotations and the parts that all operations
//! share.

use nbd_api::{Page, Volume};
use serde_json::{Map, Value, json};
use utoipa::OpenApi as _;

use super::examples::{Example, examples};
use super::problem;
use super::scope::RouteRule;
use crate::limits::RETRY_AFTER_S;

#[derive(utoipa::OpenApi)]
#[openapi(
    info(
        title = "Cinderblock control API",
        description = "Volumes, sessions, shards and nodes of a Cinderblock cluster.\n\nErrors are \
                       problem details (RFC 9457). Lists are paginated: pass `next` as `cursor` to \
                       get the next page. Lists omit the items of unreachable shards and name \
                       these shards in `missing_shards`. A request for a single unreachable shard \
                       returns 503 with `Retry-After`.",
        license(name = "Apache-2.0", identifier = "Apache-2.0"),
    ),
    // No operation names `Page_Volume`, but code that uses a generated client may.
    components(schemas(nbd_api::Problem, Page<Volume>)),
    tags(
        (name = "cluster", description = "The cluster as a whole."),
        (name = "access", description = "Invitations, tokens, certificates and quotas."),
        (name = "volumes", description = "Named block devices."),
        (name = "snapshots", description = "Read-only states of volumes."),
        (name = "sessions", description = "The clients of volumes."),
        (name = "jobs", description = "Backups that the cluster makes by itself."),
        (name = "shards", description = "Parts of the cluster, and their replicas."),
        (name = "nodes", description = "The processes that hold replicas."),
        (name = "backups", description = "Repositories, their backups, and restores."),
        (name = "notifications", description = "The receivers that are told of problems."),
        (name = "operations", description = "Long-running operations."),
    ),
)]
struct Base;

/// The document without operations.
pub(super) fn base() -> utoipa::openapi::OpenApi {
    Base::openapi()
}

/// Adds error responses, examples and the security scheme to the document.
pub(super) fn finish(document: &utoipa::openapi::OpenApi) -> Value {
    // Serialization cannot fail, because the document holds only strings and numbers.
    let mut document = serde_json::to_value(document).unwrap_or_default();
    document["components"]["responses"] = responses();
    document["components"]["securitySchemes"] = json!({"token": {
        "type": "http", "scheme": "bearer",
        "description": "A token of the cluster, or from the --token-file. Readers may only GET, \
                        and admins have full access. \
                        Over HTTPS, a client certificate with the role admin replaces the \
                        token. Without a token file, only a policy that requires TLS restricts \
                        access: to such certificates. The token of a project may use only the \
                        operations whose `x-access` is `project`, and finds only its own volumes.",
    }});
    document["security"] = json!([{"token": []}, {}]);
    add_label_constraints(&mut document);
    let examples = examples();
    let paths = document["paths"].as_object_mut().into_iter().flatten();
    for (path, methods) in paths {
        for (method, operation) in methods.as_object_mut().into_iter().flatten() {
            declare_problems(method, operation);
            operation["x-access"] = json!(RouteRule::of(path));
            let id = operation["operationId"].as_str().unwrap_or_default();
            if let Some(example) = examples.iter().find(|example| example.operation == id) {
                add_example(operation, example);
            }
        }
    }
    document
}

/// Adds the label constraints that utoipa's attributes cannot express.
fn add_label_constraints(document: &mut Value) {
    for schema in
        ["CreateVolume", "UpdateVolume", "CreateSnapshot", "UpdateSnapshot", "CreateSnapshotGroup"]
    {
        let labels = &mut document["components"]["schemas"][schema]["properties"]["labels"];
        labels["propertyNames"] = json!({"pattern": "^[A-Za-z0-9._/-]{1,63}$"});
        labels["maxProperties"] = json!(nbd_model::limits::LABELS_MAX);
        labels["additionalProperties"]["maxLength"] =
            json!(nbd_model::limits::LABEL_VALUE_BYTES_MAX);
    }
}

/// The example name of a problem type, such as `key-reused` for `/problems/key-reused`.
fn name_of(kind: nbd_api::ProblemType) -> String {
    let kind = serde_json::to_value(kind).unwrap_or_default();
    kind.as_str().unwrap_or_default().trim_start_matches("/problems/").to_owned()
}

/// One response for each error status, with an example for each problem type.
fn responses() -> Value {
    let mut responses = Map::new();
    for &kind in problem::ALL {
        let (status, title) = problem::status_and_title(kind);
        let response =
            responses.entry(format!("problem{}", status.as_u16())).or_insert_with(|| {
                let schema = json!({"$ref": "#/components/schemas/Problem"});
                let content = json!({nbd_api::problem::MEDIA_TYPE: {"schema": schema}});
                json!({"description": title, "content": content})
            });
        let example = json!({
            "type": kind, "title": title, "status": status.as_u16(), "detail": "...",
        });
        let content = &mut response["content"][nbd_api::problem::MEDIA_TYPE];
        content["examples"][name_of(kind)] = json!({"value": example});
        if status.as_u16() == 503 {
            let schema = json!({"type": "integer", "example": RETRY_AFTER_S});
            let text = "Seconds to wait before retrying.";
            response["headers"]["Retry-After"] = json!({"description": text, "schema": schema});
        }
    }
    Value::Object(responses)
}

/// Adds the possible error responses to an operation.
fn declare_problems(method: &str, operation: &mut Value) {
    let has_path = operation["parameters"].as_array().into_iter().flatten();
    let has_path = has_path.clone().any(|parameter| parameter["in"] == "path");
    // These operations return 404 if a parameter or a field names something unknown.
    let has_name = matches!(
        operation["operationId"].as_str(),
        Some("listSessions" | "checkStop" | "createVolume" | "addJob" | "createSnapshotGroup")
    );
    let may_be_unsupported = matches!(
        operation["operationId"].as_str(),
        Some("getPlan" | "listSnapshotChanges" | "checkRenewal" | "listWriters")
    );
    let may_be_missing = has_path || has_name;
    let changes = method != "get";
    let body = operation.get("requestBody").is_some();
    let statuses = [
        (400, true),
        (401, true),
        (403, true),
        (404, may_be_missing),
        (409, changes || may_be_unsupported || operation["tags"][0] == "access"),
        (413, body),
        (415, body),
        (422, changes),
        (429, matches!(operation["operationId"].as_str(), Some("enrol" | "reissueCertificate"))),
        (500, true),
        (503, true),
    ];
    for (status, _) in statuses.into_iter().filter(|(_, applies)| *applies) {
        let reference = json!({"$ref": format!("#/components/responses/problem{status}")});
        operation["responses"][status.to_string()] = reference;
    }
}

/// Adds example parameters, request and response to an operation.
fn add_example(operation: &mut Value, example: &Example) {
    // Use `get_mut`, because indexing would insert null for a missing key.
    let parameters = operation.get_mut("parameters").and_then(Value::as_array_mut);
    for parameter in parameters.into_iter().flatten() {
        let name = parameter["name"].as_str().unwrap_or_default();
        if let Some((_, value)) = example.parameters.iter().find(|(other, _)| *other == name) {
            parameter["example"] = value.clone();
        }
    }
    if let (Some(request), Some(body)) = (&example.request, operation.get_mut("requestBody")) {
        set_media_examples(body, request);
    }
    if let Some(response) = &example.response {
        for (status, answer) in operation["responses"].as_object_mut().into_iter().flatten() {
            if status.starts_with('2') {
                set_media_examples(answer, response);
            }
        }
    }
}

/// Sets the example of every media type of a request body or response.
fn set_media_examples(body: &mut Value, example: &Value) {
    let content = body.get_mut("content").and_then(Value::as_object_mut);
    for (_, media) in content.into_iter().flatten() {
        media["example"] = example.clone();
    }
}
