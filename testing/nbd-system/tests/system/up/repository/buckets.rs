//! The quirks of S3 services, and the settings that other S3 programs read too.

use std::fs;
use std::path::Path;
use std::process::Command;

use nbd_testkit::noise;
use tempfile::TempDir;

use super::{CHUNK, repo_in};
use crate::support::bucket::{StandIn, State};
use crate::up::backup::Site;
use crate::up::support::exits;

const KEYS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "ours"), ("AWS_SECRET_ACCESS_KEY", "secret")];
const INIT: &str = "init s3://bucket/prod --key-file key";
const LIST: &str = "list s3://bucket/prod";

/// `nbdctl repo` for a user whose home is `home`.
fn repo(home: &Path, line: &str) -> Command {
    let mut command = repo_in(home, line);
    command.env("HOME", home).env_remove("NO_PROXY").env_remove("no_proxy");
    command
}

/// Like [`repo`], with keys and a server in the variables.
fn repo_at(server: &StandIn, home: &Path, line: &str) -> Command {
    let mut command = repo(home, line);
    command.envs(KEYS).env("AWS_ENDPOINT_URL", server.url());
    command
}

#[track_caller]
fn says(command: &mut Command, code: i32, text: &str) {
    let (_, messages) = exits(command, code);
    assert!(messages.contains(text), "{messages}");
}

#[track_caller]
fn assert_all_have(requests: &[String], text: &str) {
    assert!(!requests.is_empty() && requests.iter().all(|it| it.contains(text)), "{requests:#?}");
}

#[test]
fn a_bucket_with_object_lock_takes_uploads() {
    let server = StandIn::start(State { needs_checksum: true, ..State::default() });
    exits(&mut repo_at(&server, TempDir::new().unwrap().path(), INIT), 0);
}

#[test]
fn a_server_may_send_a_part_with_status_200() {
    let server = StandIn::start(State { sends_parts_with_200: true, ..State::default() });
    exits(&mut repo_at(&server, TempDir::new().unwrap().path(), INIT), 0);
}

#[test]
fn no_backup_builds_on_archived_objects() {
    let (server, site) = (StandIn::start(State::default()), Site::with_snapshots("--shards=1"));
    let data = noise(1, 4 * CHUNK);
    site.create("db", data.len(), &[], &data);
    let repo = |line| repo_at(&server, &site.path(""), line);
    let mut backup = site.copy_through(site.up.nbd, "backup s3://bucket/prod");
    backup.envs(KEYS).env("AWS_ENDPOINT_URL", server.url());
    exits(&mut repo(INIT), 0);
    exits(&mut backup, 0);
    // Rules apply to large objects, to all packs, or to all objects of the volume.
    for (kind, size_min) in [("/packs/", CHUNK), ("/packs/", 0), ("s/", 0)] {
        let is_moved = |key: &str, object: &[u8]| key.contains(kind) && object.len() >= size_min;
        let objects = server.state().objects.clone().into_iter();
        server.state().archived =
            objects.filter(|it| is_moved(&it.0, &it.1)).map(|it| it.0).collect();
        says(&mut repo("check s3://bucket/prod"), 1, "is archived");
        says(&mut repo("export s3://bucket/prod db -"), 1, "is archived");
        says(&mut repo("export s3://bucket/prod db - --zero-damaged"), 1, "is archived");
        says(&mut backup, 0, "is archived");
        assert!(exits(&mut repo("export s3://bucket/prod db -"), 0).0 == data);
    }
    server.state().archived.clear();
    says(&mut repo("check s3://bucket/prod --read-data 100%"), 0, "found no damage");
}

#[test]
fn the_variables_of_other_programs_name_the_server_and_the_region() {
    let (server, unused) = (StandIn::start(State::default()), StandIn::start(State::default()));
    let home = TempDir::new().unwrap();
    let mut init = repo_at(&unused, home.path(), INIT);
    exits(init.env("AWS_ENDPOINT_URL_S3", server.url()).env("AWS_DEFAULT_REGION", "eu-9"), 0);
    assert_all_have(&server.take_requests(), "/eu-9/s3/");
    assert!(unused.take_requests().is_empty());
    // The remembered key belongs to the server, whichever variable names it.
    exits(&mut repo_at(&server, home.path(), LIST), 0);
}

#[test]
fn a_profile_has_the_keys_and_may_renew_them_during_a_run() {
    let (server, home) = (StandIn::start(State::default()), TempDir::new().unwrap());
    let file = |name| home.path().join(".aws").join(name);
    let keys = |token| {
        let keys = "aws_access_key_id = filed\r\naws_secret_access_key = secret";
        format!("\u{feff}[night]\r\n{keys}\r\naws_session_token = {token}\r\n")
    };
    fs::create_dir(file("")).unwrap();
    fs::write(file("credentials"), keys("first")).unwrap();
    let config = format!("[profile night]\nregion = eu-9\nendpoint_url = {}\n", server.url());
    fs::write(file("config"), config).unwrap();
    server.state().renewal = Some((file("credentials"), keys("second")));
    exits(repo(home.path(), INIT).env("AWS_PROFILE", "night"), 0);
    let requests = server.take_requests();
    assert_all_have(&requests, "Credential=filed/");
    assert_all_have(&requests, "/eu-9/s3/");
    assert_all_have(&requests[..1], "x-amz-security-token: first");
    assert_all_have(&requests[1..], "x-amz-security-token: second");
}

#[test]
fn a_role_is_used_only_on_request() {
    let [server, roles] = [(); 2].map(|()| StandIn::start(State::default()));
    for role in ["instance", "container", "web-identity"] {
        let home = TempDir::new().unwrap();
        fs::write(home.path().join("token"), "proof").unwrap();
        let mut init = repo(home.path(), INIT);
        init.env("AWS_ENDPOINT_URL", server.url()).env("AWS_ROLE_ARN", "arn:aws:iam::1:role/a");
        for name in ["AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_ENDPOINT_URL_STS"] {
            init.env(name, roles.url());
        }
        init.env("AWS_CONTAINER_CREDENTIALS_FULL_URI", roles.url() + "/ours");
        for name in ["AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "AWS_WEB_IDENTITY_TOKEN_FILE"] {
            init.env(name, "token");
        }
        says(&mut init, 64, "NBDCTL_S3_ROLE");
        assert!(roles.take_requests().is_empty());

        exits(init.env("NBDCTL_S3_ROLE", role), 0);
        assert_all_have(&server.take_requests(), "x-amz-security-token: of-role");
        let proof = if role == "instance" { " /latest/" } else { "proof" };
        assert_all_have(&roles.take_requests(), proof);
        server.state().objects.clear();
    }
}

#[test]
fn only_requests_to_s3_pass_through_a_web_proxy() {
    let [proxy, server] = [(); 2].map(|()| StandIn::start(State::default()));
    let site = Site::with_snapshots("--shards=1");
    site.create("db", CHUNK, &[], &noise(1, CHUNK));
    let repo = |line| repo_at(&server, &site.path(""), line);
    exits(repo(INIT).env("http_proxy", proxy.url().replace("//", "//me:hunter2@")), 0);
    assert_all_have(&proxy.take_requests(), "proxy-authorization: Basic bWU6aHVudGVyMg==");

    let mut backup = site.copy_through(site.up.nbd, "backup s3://bucket/prod");
    backup.envs(KEYS).env("AWS_ENDPOINT_URL", server.url()).env("HTTP_PROXY", proxy.url());
    exits(backup.env_remove("NO_PROXY").env_remove("no_proxy"), 0);
    assert_all_have(&proxy.take_requests(), &format!(" {}/bucket", server.url()));
    assert!(server.take_requests().is_empty());

    let mut list = repo("list s3://bucket/prod --key-file key");
    list.env("HTTP_PROXY", proxy.url()).env("AWS_ENDPOINT_URL", "http://localhost:1");
    exits(list.env("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true"), 0);
    assert_all_have(&proxy.take_requests(), " http://bucket.localhost:1/");

    says(repo(LIST).env("HTTP_PROXY", proxy.url()).env("no_proxy", "127.0.0.1"), 2, "no repos");
    assert!(proxy.take_requests().is_empty());

    let mut list = repo(LIST);
    list.env("AWS_ENDPOINT_URL", server.url().replace("http", "https"));
    says(list.env("HTTPS_PROXY", proxy.url()), 4, "through the proxy 127.0.0.1");
    assert_all_have(&proxy.take_requests(), "CONNECT 127.0.0.1:");
}
