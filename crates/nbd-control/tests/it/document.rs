//! Checks the OpenAPI document against the server.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::fake::Fixture;

/// The complete list of operations in the API's contract.
const OPERATIONS: &[&str] = &[
    "GET /api/v1/activity",
    "GET /api/v1/balancers",
    "GET /api/v1/ca",
    "POST /api/v1/ca/adopt",
    "GET /api/v1/ca/certificates",
    "DELETE /api/v1/ca/certificates/{name}",
    "GET /api/v1/ca/keys",
    "POST /api/v1/ca/rotate",
    "GET /api/v1/certificates/renew",
    "POST /api/v1/certificates/renew",
    "POST /api/v1/certificates/reissue",
    "GET /api/v1/cluster",
    "PATCH /api/v1/cluster",
    "GET /api/v1/cluster/activity",
    "GET /api/v1/cluster/addresses",
    "GET /api/v1/cluster/capacity",
    "GET /api/v1/cluster/health",
    "GET /api/v1/cluster/history",
    "GET /api/v1/cluster/ok-to-stop",
    "GET /api/v1/cluster/plan",
    "GET /api/v1/cluster/process",
    "GET /api/v1/cluster/restart",
    "POST /api/v1/cluster/restart",
    "GET /api/v1/cluster/support-bundle",
    "GET /api/v1/cluster/tls",
    "GET /api/v1/cluster/upgrade",
    "POST /api/v1/cluster/upgrade",
    "GET /api/v1/deleted-volumes",
    "DELETE /api/v1/deleted-volumes/{id}",
    "POST /api/v1/deleted-volumes/{id}/undelete",
    "POST /api/v1/enrol",
    "GET /api/v1/events",
    "GET /api/v1/invitations",
    "POST /api/v1/invitations",
    "DELETE /api/v1/invitations/{id}",
    "GET /api/v1/jobs",
    "POST /api/v1/jobs",
    "DELETE /api/v1/jobs/{name}",
    "GET /api/v1/jobs/{name}",
    "PATCH /api/v1/jobs/{name}",
    "POST /api/v1/jobs/{name}/run",
    "GET /api/v1/nodes",
    "DELETE /api/v1/nodes/{node}",
    "GET /api/v1/nodes/{node}",
    "PATCH /api/v1/nodes/{node}",
    "POST /api/v1/nodes/{node}/cordon",
    "GET /api/v1/nodes/{node}/diagnostics",
    "POST /api/v1/nodes/{node}/drain",
    "POST /api/v1/nodes/{node}/uncordon",
    "POST /api/v1/notifications/pause",
    "GET /api/v1/operations",
    "DELETE /api/v1/operations/{id}",
    "GET /api/v1/operations/{id}",
    "GET /api/v1/operations/{id}/events",
    "GET /api/v1/repositories",
    "POST /api/v1/repositories",
    "DELETE /api/v1/repositories/{name}",
    "POST /api/v1/repositories/{name}/access",
    "GET /api/v1/repositories/{name}/backups",
    "POST /api/v1/repositories/{name}/backups",
    "POST /api/v1/repositories/{name}/restores",
    "GET /api/v1/repositories/{name}/volumes",
    "GET /api/v1/projects",
    "PATCH /api/v1/projects/{name}",
    "GET /api/v1/receivers",
    "POST /api/v1/receivers",
    "DELETE /api/v1/receivers/{name}",
    "POST /api/v1/receivers/{name}/test",
    "GET /api/v1/sessions",
    "DELETE /api/v1/sessions/{id}",
    "GET /api/v1/shards",
    "GET /api/v1/shards/{shard}",
    "GET /api/v1/shards/{shard}/activity",
    "POST /api/v1/shards/{shard}/give-up",
    "POST /api/v1/shards/{shard}/members",
    "DELETE /api/v1/shards/{shard}/members/{replica}",
    "POST /api/v1/shards/{shard}/members/{replica}/replace",
    "POST /api/v1/shards/{shard}/split",
    "POST /api/v1/shards/{shard}/transfer",
    "GET /api/v1/snapshot-groups",
    "POST /api/v1/snapshot-groups",
    "DELETE /api/v1/snapshot-groups/{id}",
    "GET /api/v1/snapshot-groups/{id}",
    "GET /api/v1/snapshots",
    "DELETE /api/v1/snapshots/{id}",
    "GET /api/v1/snapshots/{id}",
    "PATCH /api/v1/snapshots/{id}",
    "GET /api/v1/snapshots/{id}/changes",
    "GET /api/v1/tokens",
    "POST /api/v1/tokens",
    "DELETE /api/v1/tokens/{name}",
    "GET /api/v1/volumes",
    "POST /api/v1/volumes",
    "DELETE /api/v1/volumes/{name}",
    "GET /api/v1/volumes/{name}",
    "PATCH /api/v1/volumes/{name}",
    "POST /api/v1/volumes/{name}/fence",
    "POST /api/v1/volumes/{name}/fill",
    "POST /api/v1/volumes/{name}/flatten",
    "GET /api/v1/volumes/{name}/history",
    "POST /api/v1/volumes/{name}/release",
    "POST /api/v1/volumes/{name}/rename",
    "POST /api/v1/volumes/{name}/resize",
    "POST /api/v1/volumes/{name}/rollback",
    "GET /api/v1/volumes/{name}/snapshots",
    "POST /api/v1/volumes/{name}/snapshots",
    "POST /api/v1/volumes/{name}/trace",
    "GET /api/v1/volumes/{name}/writers",
    "POST /api/v1/volumes/{name}/writers/{id}/fence",
];

/// The path, method and definition of each operation.
fn operations(document: &Value) -> Vec<(String, String, Value)> {
    let paths = document["paths"].as_object().unwrap();
    let of_path = |(path, methods): (&String, &Value)| {
        let methods = methods.as_object().unwrap().clone();
        let path = path.clone();
        methods.into_iter().map(move |(method, spec)| (path.clone(), method.to_uppercase(), spec))
    };
    paths.iter().flat_map(of_path).collect()
}

#[test]
fn the_document_has_every_route_and_the_server_every_operation() {
    let fixture = Fixture::new(1, &[]);
    let document = fixture.get("/openapi.json").json();
    let mut spec = BTreeSet::new();
    let mut methods = std::collections::BTreeMap::<String, BTreeSet<String>>::new();
    for (path, method, _) in operations(&document) {
        spec.insert(format!("{method} {path}"));
        methods.entry(path).or_default().insert(method);
    }
    assert_eq!(spec, OPERATIONS.iter().map(ToString::to_string).collect());
    for (path, mut methods) in methods {
        let concrete = path.replace("{shard}", "0").replace("{replica}", "1");
        let concrete = concrete.replace("{name}", "x").replace("{node}", "a").replace("{id}", "x");
        let answer = fixture.send("PUT", &concrete, &[], "");
        assert_eq!(answer.status, 405, "{path}: {answer:?}");
        if methods.contains("GET") {
            methods.insert("HEAD".to_owned());
        }
        let allowed = answer.header("allow").unwrap().split(',').map(|m| m.trim().to_owned());
        assert_eq!(allowed.collect::<BTreeSet<_>>(), methods, "{path}");
    }
}

#[test]
fn the_document_is_complete() {
    let fixture = Fixture::new(1, &[]);
    let document = fixture.get("/openapi.json").json();
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1."), "{}", document["openapi"]);
    let info = &document["info"];
    assert_eq!(info["title"], "Cinderblock control API");
    assert_eq!((&info["license"]["name"], info.get("contact")), (&"Apache-2.0".into(), None));
    assert!(info["description"].as_str().unwrap().starts_with("Volumes, sessions, shards"));
    assert_eq!(info["version"], env!("CARGO_PKG_VERSION"));
    let tags = document["tags"].as_array().unwrap();
    assert!(tags.iter().all(|tag| tag["description"].is_string()), "{tags:?}");
    assert_eq!(document["components"]["securitySchemes"]["token"]["scheme"], "bearer");
    let mut ids = BTreeSet::new();
    for (path, method, spec) in operations(&document) {
        let id = spec["operationId"].as_str().unwrap_or_else(|| panic!("{method} {path}: no id"));
        assert!(ids.insert(id.to_owned()), "{id} is there twice");
        assert!(spec["summary"].as_str().is_some_and(|text| !text.is_empty()), "{id}: no summary");
        assert_eq!(spec["tags"].as_array().map(Vec::len), Some(1), "{id}");
        for parameter in spec["parameters"].as_array().into_iter().flatten() {
            assert!(parameter["description"].is_string(), "{id}: {parameter}");
            if parameter["in"] == "path" {
                assert!(!parameter["example"].is_null(), "{id}: {parameter}");
            }
        }
        let bodies = spec["requestBody"]["content"].as_object().into_iter().flatten();
        for (kind, body) in bodies {
            assert!(!body["example"].is_null(), "{id}: no example of a request as {kind}");
        }
        let responses = spec["responses"].as_object().unwrap();
        for status in ["400", "401", "500", "503"] {
            assert!(responses.contains_key(status), "{id}: {status} is not declared");
        }
        for (status, response) in responses {
            if let Some(reference) = response["$ref"].as_str() {
                let pointer = reference.trim_start_matches('#');
                let problem = document.pointer(pointer).unwrap_or_else(|| panic!("{reference}"));
                let content = &problem["content"]["application/problem+json"];
                assert!(!content["examples"].is_null(), "{reference}: no example");
                continue;
            }
            for (kind, body) in response["content"].as_object().into_iter().flatten() {
                assert!(!body["example"].is_null(), "{id}: no example of {status} as {kind}");
            }
        }
    }
}

// Goal: code that uses a generated client still compiles with a newer document.
#[test]
fn the_schema_names_of_earlier_releases_remain() {
    let document = Fixture::new(1, &[]).get("/openapi.json").json();
    for name in include_str!("released_schemas.txt").split_whitespace() {
        assert!(document["components"]["schemas"][name].is_object(), "{name} is gone");
    }
}

#[test]
fn no_site_may_put_the_reference_into_a_frame() {
    let fixture = Fixture::new(1, &[]);
    for path in ["/docs/", "/docs/index.html"] {
        let page = fixture.get(path);
        assert_eq!(page.header("content-security-policy"), Some("frame-ancestors 'none'"));
    }
}

/// Collects the paths of all null values outside examples.
fn nulls(at: &str, value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Null => found.push(at.to_owned()),
        Value::Array(items) => {
            items.iter().enumerate().for_each(|(i, item)| nulls(&format!("{at}/{i}"), item, found));
        }
        Value::Object(fields) => {
            let spec =
                fields.iter().filter(|(name, _)| !matches!(&***name, "example" | "examples"));
            spec.for_each(|(name, field)| nulls(&format!("{at}/{name}"), field, found));
        }
        _ => {}
    }
}

#[test]
fn the_document_has_no_nulls() {
    let fixture = Fixture::new(1, &[]);
    let mut found = Vec::new();
    nulls("", &fixture.get("/openapi.json").json(), &mut found);
    assert!(found.is_empty(), "OpenAPI does not allow null at: {found:?}");
}

#[test]
fn the_root_redirects_to_the_reference() {
    let fixture = Fixture::new(1, &[]);
    for method in ["GET", "HEAD"] {
        let answer = fixture.send(method, "/", &[], "");
        assert_eq!((answer.status, answer.header("location")), (307, Some("/docs/")), "{method}");
    }
    assert_eq!(fixture.get("/nowhere").status, 404);
}

#[test]
fn the_reference_uses_no_external_assets() {
    let fixture = Fixture::new(1, &[]);
    let page = fixture.get("/docs/");
    assert_eq!(page.status, 200, "{page:?}");
    assert!(!page.body.contains("https://") && !page.body.contains("http://"), "{}", page.body);
    for (asset, content_type) in [
        ("swagger-ui-bundle.js", "text/javascript"),
        ("swagger-ui-standalone-preset.js", "text/javascript"),
        ("swagger-ui.css", "text/css"),
        ("favicon-32x32.png", "image/png"),
    ] {
        assert!(page.body.contains(asset), "{}", page.body);
        let head = fixture.send("HEAD", &format!("/docs/{asset}"), &[], "");
        assert_eq!((head.status, head.header("content-type")), (200, Some(content_type)));
    }
    assert!(fixture.get("/docs/swagger-ui.css").body.contains(".swagger-ui"));
    assert_eq!(fixture.get("/docs").header("location"), Some("/docs/"));
    for outside in ["/docs/../package.json", "/docs/package.json", "/docs/%ff"] {
        assert!(matches!(fixture.get(outside).status, 400 | 404), "{outside}");
    }
    let start = fixture.get("/docs/swagger-initializer.js");
    assert!(start.body.contains("/openapi.json"), "{}", start.body);
    assert!(start.body.contains("validatorUrl: null"), "{}", start.body);
}
