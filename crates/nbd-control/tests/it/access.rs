//! Authentication and authorization.

use std::fs;
use std::io::Read as _;
use std::time::Duration;

use crate::fake::{Fixture, Mode, wait_for};

#[test]
fn tokens_control_access() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("tokens");
    fs::write(&file, "reader:monitor:look\nadmin:ops:touch\n").unwrap();
    let fixture = Fixture::new(1, &[&format!("--token-file={}", file.display())]);
    let send = |method: &str, token: &str, body: &str| {
        let header = format!("Bearer {token}");
        fixture.send(method, "/api/v1/volumes", &[("Authorization", &header)], body)
    };
    let body = r#"{"name":"x"}"#;
    let without = fixture.get("/api/v1/volumes");
    assert_eq!(without.status, 401);
    assert_eq!(without.header("www-authenticate"), Some("Bearer realm=\"cinderblock\""));
    assert_eq!(without.json()["type"], "/problems/unauthorized");
    let unknown = send("GET", "loo", "");
    let challenge = |error: &str| format!("Bearer realm=\"cinderblock\", error=\"{error}\"");
    let header = unknown.header("www-authenticate").map(str::to_owned);
    assert_eq!((unknown.status, header), (401, Some(challenge("invalid_token"))));
    assert_eq!(send("GET", "look", "").status, 200);
    let reader = send("POST", "look", body);
    assert_eq!(reader.json()["type"], "/problems/forbidden");
    let header = reader.header("www-authenticate").map(str::to_owned);
    assert_eq!((reader.status, header), (403, Some(challenge("insufficient_scope"))));
    assert_eq!(send("POST", "touch", body).status, 201);
    let as_reader = [("Authorization", "Bearer look")];
    for (method, path, status) in [
        ("GET", "volumes/x/snapshots", 200),
        ("POST", "volumes/x/snapshots", 403),
        ("PATCH", "snapshots/0000000000000002", 403),
        ("DELETE", "snapshots/0000000000000002", 403),
    ] {
        let answer = fixture.send(method, &format!("/api/v1/{path}"), &as_reader, "");
        assert_eq!(answer.status, status, "{method} {path}");
    }
    for open in ["/livez", "/readyz", "/health", "/metrics", "/openapi.json", "/docs/"] {
        assert_eq!(fixture.get(open).status, 200, "{open}");
    }
    assert_eq!(fixture.get("/").status, 307, "it leads to /docs");
    assert_eq!(fixture.get("/nowhere").status, 401, "unknown paths need a token");
    let named = "GET /api/v1/volumes HTTP/1.0\r\nHost: any.example\r\n\
                 Authorization: Bearer look\r\n\r\n";
    assert_eq!(status(&fixture, named), "200", "with tokens, names do not matter");
    // A changed token file takes effect without a restart.
    fs::write(&file, "admin:ops:touched\n").unwrap();
    wait_for("the new token", || send("GET", "touched", "").status == 200);
    assert_eq!(send("GET", "look", "").status, 401);
}

#[test]
fn pages_of_other_sites_change_nothing() {
    let fixture = Fixture::new(1, &[]);
    let foreign = [("Origin", "http://evil.example")];
    let answer = fixture.send("POST", "/api/v1/nodes/a/cordon", &foreign, "");
    assert_eq!((answer.status, &answer.json()["type"]), (403, &"/problems/forbidden".into()));
    let own = "POST /api/v1/nodes/a/cordon HTTP/1.0\r\nHost: localhost:1\r\n\
               Origin: http://localhost:1\r\n\r\n";
    assert_eq!(status(&fixture, own), "200");
}

/// Sends a raw request and returns the status code.
fn status(fixture: &Fixture, request: &str) -> String {
    let mut answer = String::new();
    fixture.raw(request).read_to_string(&mut answer).unwrap();
    answer.split(' ').nth(1).unwrap().to_owned()
}

#[test]
fn without_tokens_unknown_hosts_are_rejected() {
    let fixture = Fixture::new(1, &["--allowed-host=control.lan"]);
    let get =
        |path: &str, host: &str| status(&fixture, &format!("GET {path} HTTP/1.0\r\n{host}\r\n"));
    for own in ["", "Host: 10.0.0.9:80\r\n", "Host: LocalHost\r\n", "Host: control.lan:80\r\n"] {
        assert_eq!(get("/api/v1/volumes", own), "200", "{own}");
    }
    let evil = "Host: evil.example:8090\r\n";
    for path in ["/api/v1/volumes", "/api/v1/cluster", "/openapi.json", "/docs/", "/nowhere"] {
        assert_eq!(get(path, evil), "403", "{path}");
    }
    assert_eq!(get("http://evil.example/api/v1/volumes", "Host: localhost\r\n"), "403");
    assert_eq!(get("/api/v1/volumes", &format!("Host: localhost\r\n{evil}")), "403");
    for path in ["/livez", "/readyz", "/health", "/metrics"] {
        assert_eq!(get(path, evil), "200", "{path}");
    }
}

#[test]
fn a_change_completes_after_its_client_disconnects() {
    let fixture = Fixture::new(1, &["--deadline=10s"]);
    fixture.shard_mode(0, Mode::NoLeader);
    let body = r#"{"name":"x"}"#;
    let client = fixture.raw(&format!(
        "POST /api/v1/volumes HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    ));
    wait_for("the first calls", || fixture.calls() > 3);
    drop(client);
    // Time for the server to notice.
    std::thread::sleep(Duration::from_millis(300));
    fixture.shard_mode(0, Mode::Serve);
    wait_for("the volume", || fixture.world.lock().shards[&0].volumes.contains_key("x"));
}
