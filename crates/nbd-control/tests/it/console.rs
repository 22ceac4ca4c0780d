//! The web console over HTTP. `tests/api/console.rs` uses a browser.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;
use std::process::Command;

use nbd_ca::{Policy, Role, Validity};
use nbd_console::Action;
use nbd_rpc::v1;
use nbd_testkit::http::Response;
use nbd_testkit::{TestCa, require_tools};
use tempfile::TempDir;

use crate::fake::{Fixture, Mode, wait_for};

const PAGES: [&str; 12] = [
    "/console",
    "/console/volumes",
    "/console/volumes/show?name=v",
    "/console/clients",
    "/console/shards",
    "/console/nodes",
    "/console/operations",
    "/console/events",
    "/console/access",
    "/console/backups",
    "/console/backups/show?name=v",
    "/console/notifications",
];

/// Valid parameters and values for all actions, except the id of a session or an operation.
const FIELDS: &str = "volume=v&name=v&id=0000000000000001&shard=0&replica=2&node=a&size=1TiB&\
    force=true&source=v&snapshot=s&selected=0000000000000001+v&repository=r";

fn submit(fixture: &Fixture, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
    let form = [("content-type", "application/x-www-form-urlencoded")];
    fixture.send("POST", path, &[&form, headers].concat(), body)
}

/// Submits a form, and returns the page to which it leads.
#[track_caller]
fn change(fixture: &Fixture, path: &str, body: &str) -> String {
    let answer = submit(fixture, path, &[], body);
    assert_eq!(answer.status, 303, "{answer:?}");
    fixture.get(answer.header("location").unwrap()).body
}

/// A cluster with the volume `v`, and the tokens `look` and `to;uch`.
fn with_tokens() -> (Fixture, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("tokens");
    std::fs::write(&file, "reader:monitor:look\nadmin:ops:to;uch\n").unwrap();
    let fixture = Fixture::new(1, &[&format!("--token-file={}", file.display())]);
    let admin = [("Authorization", "Bearer to;uch")];
    assert_eq!(fixture.send("POST", "/api/v1/volumes", &admin, r#"{"name":"v"}"#).status, 201);
    (fixture, directory)
}

/// Returns the value for the header `Cookie`.
fn log_in(fixture: &Fixture, token: &str) -> String {
    let answer = submit(fixture, "/console/login", &[], &format!("token={token}"));
    let (cookie, attributes) = answer.header("set-cookie").unwrap().split_once("; ").unwrap();
    assert_eq!(attributes, "Path=/console; HttpOnly; SameSite=Strict");
    format!("other=é; {cookie}")
}

fn state(fixture: &Fixture) -> String {
    format!("{:?}", fixture.world.lock().shards)
}

#[test]
fn pages_need_a_login() {
    let (fixture, directory) = with_tokens();
    let asked = fixture.get("/console/volumes?prefix=a");
    let login = "/console/login?next=/console/volumes%3Fprefix%3Da";
    assert_eq!((asked.status, asked.header("location")), (303, Some(login)));
    let form = fixture.get(login);
    assert!(form.status == 200 && !form.body.contains("Cluster"), "{form:?}");
    assert_eq!(fixture.get("/console/assets/console.css").status, 200);

    let refused = submit(&fixture, "/console/login", &[], "token=guessed");
    assert_eq!((refused.status, refused.header("set-cookie")), (403, None));
    assert!(refused.body.contains("not known") && !refused.body.contains("guessed"));
    for (next, target) in [
        ("/console/nodes", "/console/nodes"),
        ("//other.example/console", "/console"),
        ("/console/%0Ax", "/console"),
    ] {
        let answer = submit(&fixture, "/console/login", &[], &format!("token=look&next={next}"));
        assert_eq!(answer.header("location"), Some(target));
    }

    let cookie = log_in(&fixture, "to%3Buch");
    let get = |path: &str| fixture.send("GET", path, &[("Cookie", &cookie)], "");
    for path in PAGES {
        assert_eq!(fixture.get(path).status, 303, "{path}");
        let page = get(path);
        assert!(page.status == 200 && !page.body.contains("to;uch"), "{path}: {page:?}");
    }
    assert_eq!(get("/api/v1/volumes").status, 401, "the API ignores the cookie");
    let logout = submit(&fixture, "/console/logout", &[("Cookie", &cookie)], "");
    assert!(logout.header("set-cookie").unwrap().ends_with("Max-Age=0"), "{logout:?}");
    std::fs::write(directory.path().join("tokens"), "reader:monitor:look\n").unwrap();
    wait_for("the end of the login", || get("/console").status == 303);
}

// Goal: only a POST of an administrator from the console's own pages changes anything.
#[test]
fn gets_readers_and_other_sites_change_nothing() {
    let (fixture, _directory) = with_tokens();
    let (reader, admin) = (log_in(&fixture, "look"), log_in(&fixture, "to%3Buch"));
    let (reader, admin) = (("Cookie", reader.as_str()), ("Cookie", admin.as_str()));
    let foreign = ("Origin", "http://other.example");
    let before = state(&fixture);
    for path in Action::PATHS {
        let url = format!("{path}?{FIELDS}");
        // The fake cluster has no snapshots, and keeps no deleted volumes.
        let status = if path.ends_with("/snapshots/delete") || path.contains("/deleted/") {
            404
        } else {
            200
        };
        assert_eq!(fixture.send("GET", &url, &[admin], "").status, status, "{path}");
        assert_eq!(fixture.send("GET", &url, &[reader], "").status, 403, "{path}");
        assert_eq!(submit(&fixture, &url, &[reader], FIELDS).status, 403, "{path}");
        assert_eq!(submit(&fixture, &url, &[admin, foreign], FIELDS).status, 403, "{path}");
        let anonymous = submit(&fixture, &url, &[], FIELDS);
        assert!(anonymous.header("location").unwrap().starts_with("/console/login"), "{path}");
    }
    for path in PAGES {
        let page = fixture.send("GET", path, &[reader], "").body;
        assert!(page.contains("monitor (read only)"), "{page}");
        // The address of the deleted volumes begins like that of a deletion.
        let page = page.replace("/console/volumes/deleted\"", "");
        assert!(Action::PATHS.iter().all(|action| !page.contains(action)), "{page}");
    }
    assert_eq!(submit(&fixture, "/console/login", &[foreign], "token=look").status, 403);
    assert_eq!(state(&fixture), before);
    let (grow, own) = ("/console/volumes/grow?name=v", ("Origin", "http://localhost"));
    assert_eq!(submit(&fixture, grow, &[admin, own], FIELDS).status, 303);
    assert_ne!(state(&fixture), before);
}

#[test]
fn without_tokens_there_is_no_login_but_a_check_of_the_host() {
    let fixture = Fixture::new(1, &["--grafana-ui=http://grafana:3000/"]);
    assert_eq!(fixture.get("/console/login").header("location"), Some("/console"));
    assert!(fixture.get("/console").body.contains("href=\"http://grafana:3000\""));
    let mut answer = String::new();
    let request = "GET /console HTTP/1.0\r\nHost: other.example\r\n\r\n";
    fixture.raw(request).read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.0 403") && !answer.contains("Cluster"), "{answer}");
}

/// Runs curl in a TLS directory. Returns the headers and the body.
fn over_https(fixture: &Fixture, directory: &Path, path: &str, arguments: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.current_dir(directory).args(["--disable", "--silent", "--include", "--noproxy", "*"]);
    curl.args(["--max-time", "60", "--cacert", "ca-cert.pem"]).args(arguments);
    let output = curl.arg(format!("https://{}{path}", fixture.http)).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn over_https_the_cookie_is_secure_and_certificates_count_as_in_the_api() {
    require_tools!["curl"];
    let ca = TestCa::new("test", &["a", "b", "c"], Policy::all(nbd_ca::Mode::Require));
    let admin = ca.issue(Role::Admin, "alice", Validity::default());
    let tls = format!("--tls={}", ca.control().display());
    let certificate = ["--cert", "client-cert.pem", "--key", "client-key.pem"];
    let create = "/console/volumes/create";

    let fixture = Fixture::new(1, &[&tls]);
    assert_eq!(fixture.get("/console/login").status, 403, "plain HTTP");
    let stranger = over_https(&fixture, &admin, create, &[]);
    let client = over_https(&fixture, &ca.client("bob"), create, &certificate);
    for page in [stranger, client] {
        assert!(page.starts_with("HTTP/1.1 403") && !page.contains("Cluster"), "{page}");
    }
    let page = over_https(&fixture, &admin, create, &certificate);
    assert!(page.contains("nbdctl --server https://") && page.contains("admin:alice"), "{page}");
    assert!(!page.contains("Log out"), "{page}");

    let tokens = admin.join("tokens");
    std::fs::write(&tokens, "reader:monitor:look\n").unwrap();
    let fixture = Fixture::new(1, &[&tls, &format!("--token-file={}", tokens.display())]);
    let login = over_https(&fixture, &admin, "/console/login", &["--data", "token=look"]);
    assert!(login.contains("SameSite=Strict; Secure\r\n"), "{login}");
}

#[test]
fn errors_are_pages_and_all_pages_have_the_policy() {
    let fixture = Fixture::new(1, &[]);
    for (path, status) in [
        ("/console", 200),
        ("/console/nowhere", 404),
        ("/console/logout", 405),
        ("/console/volumes/show?name=gone", 404),
        ("/console/volumes/show", 400),
        ("/console/volumes/grow", 400),
        ("/console/volumes?label=x", 400),
        ("/console/events?show=x", 400),
        ("/console/manual/none", 404),
        ("/console/volumes?cursor=%FF", 400),
        ("/console/shards?page=18446744073709551615", 404),
        ("/console/nodes/drain?node=gone", 404),
    ] {
        let page = fixture.get(path);
        assert_eq!(page.status, status, "{path}");
        assert_eq!(page.header("content-type"), Some("text/html; charset=utf-8"), "{path}");
        assert_eq!(page.header("cache-control"), Some("no-store"), "{path}");
        let policy = page.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'self';") && page.body.contains("<h1"), "{path}");
    }
    assert_eq!(fixture.post("/console/volumes/create", "{}").status, 400, "JSON is no form");
}

#[test]
fn forms_create_grow_and_delete_a_volume() {
    let fixture = Fixture::new(1, &[]);
    let create = "/console/volumes/create";
    let refused = submit(&fixture, create, &[], "name=kept&size=big&labels=a%3D1%0D%0Ab");
    assert_eq!((refused.status, refused.body.matches("aria-invalid").count()), (422, 2));
    assert!(refused.body.contains("value=\"kept\""), "{refused:?}");

    // `..` cannot be a segment of a path. The second request is a double click.
    let fields = "name=..&size=1.5+GiB&description=d&labels=a%3D1%0D%0A%0D%0Ab%3Dx%3Dy&key=k";
    for _ in 0..2 {
        assert!(change(&fixture, create, fields).contains("The volume was created."));
    }
    let volume = || fixture.world.lock().shards[&0].volumes.get("..").cloned();
    let created = volume().unwrap();
    assert_eq!((created.size, created.labels.len()), (3 << 29, 2));
    assert_eq!((created.description.as_str(), created.labels["b"].as_str()), ("d", "x=y"));
    assert!(submit(&fixture, create, &[], "name=..").body.contains("Choose another name."));
    let reused = submit(&fixture, create, &[], "name=..&size=1GiB&key=k");
    assert!(reused.status == 422 && !reused.body.contains("value=\"k\""), "{reused:?}");

    let grow = "/console/volumes/grow?name=..";
    assert_eq!(submit(&fixture, grow, &[], "size=1MiB&force=true").status, 409, "never shrinks");
    change(&fixture, grow, "size=2GiB");
    assert_eq!(volume().unwrap().size, 2 << 30);

    let delete = "/console/volumes/delete?name=..&id=0000000000000001";
    let form = fixture.get(&format!("{delete}&force=true&with_snapshots=true")).body;
    assert!(form.contains("--with-snapshots --force"), "{form}");
    assert_eq!(form.matches("checked").count(), 2, "the form does what its command does");
    let session = v1::SessionView { name: "..".to_owned(), ..Default::default() };
    fixture.world.lock().shards.get_mut(&0).unwrap().sessions.insert(1, session);
    assert_eq!(submit(&fixture, delete, &[], "").status, 409, "it has a client");
    change(&fixture, delete, "force=true");
    assert_eq!(volume(), None);
    change(&fixture, create, "name=..");
    assert_eq!(submit(&fixture, delete, &[], "force=true").status, 404, "an old form");
    assert!(volume().is_some());
}

#[test]
fn forms_change_sessions_nodes_and_replicas() {
    let fixture = Fixture::new(1, &[]);
    let cordoned = || fixture.world.lock().shards[&0].cordoned.len();
    assert!(change(&fixture, "/console/nodes/drain?node=a", "").contains("Uncordon a"));
    assert_eq!(cordoned(), 1);
    change(&fixture, "/console/nodes/uncordon?node=a", "");
    assert_eq!(cordoned(), 0);

    let running = change(&fixture, "/console/shards/replace?shard=0&replica=2", "node=n4");
    let cancel = "/console/operations/cancel?id=replace-0-2-4";
    assert!(running.contains(cancel), "{running}");
    assert!(change(&fixture, cancel, "").contains("No operation is running."));

    for name in ["one", "two"] {
        fixture.post("/api/v1/volumes", &format!(r#"{{"name": "{name}"}}"#));
    }
    fixture.world.lock().next_shard = Some(1);
    assert!(change(&fixture, "/console/shards/split?shard=0", "").contains("split from shard 0"));

    let id = 7_u128.to_be_bytes().to_vec().into();
    let session = v1::SessionView { id, name: "v".to_owned(), ..Default::default() };
    fixture.world.lock().shards.get_mut(&0).unwrap().sessions.insert(7, session);
    let end = format!("/console/clients/end?id={:032x}", 7);
    assert!(fixture.get("/console/clients").body.contains(&end));
    assert!(change(&fixture, &format!("{end}&shard=0"), "").contains("No client is attached."));
}

#[test]
fn a_cluster_without_an_access_record_says_why_it_cannot_invite() {
    let fixture = Fixture::new(1, &[]);
    for path in ["/console/access", "/console/nodes/add"] {
        let page = fixture.get(path).body;
        assert!(page.contains("<code>nbdctl ca adopt --dir DIR</code>"), "{page}");
    }
}

#[test]
fn an_outage_is_explained_and_not_shown_as_an_empty_cluster() {
    let fixture = Fixture::new(2, &[]);
    fixture.shard_mode(1, Mode::NoLeader);
    fixture.node_mode("c", Mode::NoLeader);
    let start = fixture.get("/console");
    assert_eq!(start.status, 200);
    assert!(
        start.body.contains("Node c does not answer. The volumes of shard 1 wait for a majority")
    );
    assert!(start.body.contains("Shard 1: start c; "), "{start:?}");
    let volumes = fixture.get("/console/volumes").body;
    assert!(volumes.contains("Shard 1 does not answer.") && !volumes.contains("no volumes"));
}

#[test]
fn the_remedy_of_an_outage_leads_to_its_row_and_the_manual_has_no_dead_link() {
    let fixture = Fixture::new(1, &[]);
    fixture.shard_mode(0, Mode::NoLeader);
    let first = "TROUBLESHOOTING.md";
    assert!(fixture.get("/console").body.contains(&format!("/manual/{first}#shard_down")));
    let rows = ["shard_down", "shard_degraded", "disk_slow", "CinderblockClusterIdConflict"];
    let mut links = Vec::from(rows.map(|row| format!("{first}#{row}")));
    let mut pages = BTreeMap::new();
    while let Some(link) = links.pop() {
        let (file, anchor) = link.split_once('#').unwrap_or((link.as_str(), "main"));
        let html = pages.entry(file.to_owned()).or_insert_with(|| {
            let page = fixture.get(&format!("/console/manual/{file}"));
            assert!(page.status == 200 && !page.body.contains("| --- |"), "{link}");
            for rest in page.body.split("href=\"").skip(1) {
                let target = rest.split('"').next().unwrap();
                if target.starts_with('#') {
                    links.push(format!("{file}{target}"));
                } else if !target.starts_with('/') && !target.starts_with("https://") {
                    links.push(target.to_owned());
                }
            }
            page.body
        });
        assert_eq!(html.matches(&format!(" id=\"{anchor}\"")).count(), 1, "{link}");
    }
    assert!(pages.contains_key("RECOVERY.md"));
}

#[test]
fn the_search_field_hides_no_method_of_its_form_and_old_links_work() {
    let fixture = Fixture::new(1, &[]);
    for name in ["q", "contains"] {
        let page = fixture.get(&format!("/console/volumes?{name}=db")).body;
        assert!(page.contains("name=\"q\" value=\"db\"") && !page.contains("name=\"contains\""));
    }
}

#[test]
fn pages_stay_small_with_10000_volumes() {
    let fixture = Fixture::new(1, &[]);
    let volume = |id| {
        let name = format!("vol{id:05}");
        (name.clone(), v1::Volume { id, name, size: 1 << 30, ..Default::default() })
    };
    fixture.world.lock().shards.get_mut(&0).unwrap().volumes = (0..10_000).map(volume).collect();
    let files: usize = nbd_console::assets::ALL.iter().map(|asset| asset.text.len()).sum();
    let (start, first) = (fixture.get("/console").body, fixture.get("/console/volumes").body);
    assert!(start.contains("10,000"), "{start}");
    assert!(files + start.len().max(first.len()) <= 80_000);
    for first in [first, fixture.get("/console/backups").body] {
        assert!(first.contains("vol00049") && !first.contains("vol00050"), "{first}");
        let (_, next) = first.split_once("rel=\"next\" href=\"").unwrap();
        let second = fixture.get(next.split('"').next().unwrap()).body;
        assert!(second.contains("vol00050") && !second.contains(">vol00049"), "{second}");
    }
    let found = fixture.get("/console/volumes?prefix=vol0999&label=&sort=-name").body;
    assert_eq!(found.matches("scope=row").count(), 10);
}
