//! The policy of the manual, with which a backup job cannot destroy backups.

use std::fs;

use nbd_system::garage::{SECRET, WRITER};
use nbd_testkit::tools::{conda_tool, skip};
use nbd_testkit::{checkout, noise, require_tools};

use super::{CHUNK, command_in, fails, start_minio};
use crate::tls::https;
use crate::up::backup::Site;
use crate::up::support::exits;

/// The access key, its secret, and the session token or nothing.
type Keys<'a> = [&'a str; 3];

const ADMIN: Keys<'static> = [WRITER, SECRET, ""];

/// The policy in the manual, for the bucket of the test.
fn documented_policy() -> String {
    let manual = fs::read_to_string(checkout().join("docs/BACKUP.md")).unwrap();
    let policy = manual.split("```").find(|block| block.contains("\"Statement\"")).unwrap();
    policy.trim_start_matches("json").replace(":::bucket", ":::backups")
}

fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    xml.split(&format!("<{name}>")).skip(1).map(|rest| rest.split('<').next().unwrap()).collect()
}

#[test]
fn the_documented_policy_allows_backups_but_no_destruction() {
    require_tools!["curl"];
    let Some(program) = conda_tool("minio") else { return skip(file!(), "needs micromamba") };
    let (site, ca) = (Site::with_snapshots("--shards=1"), https::strict_ca());
    let certificates = ca.directory(https::NODE);
    let server = start_minio(program, &site.path("minio"), &certificates);
    let send = |[key, secret, token]: Keys<'_>, method: &str, path: &str, data: &[&str]| {
        let mut curl = https::curl(&certificates);
        let service = if method == "POST" { "sts" } else { "s3" };
        curl.args(["--aws-sigv4", &format!("aws:amz:us-east-1:{service}"), "--request", method]);
        curl.args(["--user", &format!("{key}:{secret}")]).args(data);
        if service == "s3" {
            curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        }
        if !token.is_empty() {
            curl.args(["--header", &format!("x-amz-security-token: {token}")]);
        }
        https::answer(curl.arg(https::url(&server, path)))
    };
    let set_versioning = |keys, status: &str| {
        let text =
            format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>");
        send(keys, "PUT", "/backups?versioning=", &["--data", &text]).0
    };
    assert_eq!(set_versioning(ADMIN, "Enabled"), 200);
    // A session gets a policy without MinIO's own client, which a user would need.
    let policy = format!("Policy={}", documented_policy());
    let form = ["--data", "Action=AssumeRole&Version=2011-06-15", "--data-urlencode", &policy];
    let (status, session) = send(ADMIN, "POST", "/", &form);
    assert_eq!(status, 200, "{session}");
    let job =
        ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|it| elements(&session, it)[0]);

    let command = |keys: Keys<'_>, line: &str| {
        let mut command = command_in(&site, &line.replace("PROD", "s3://backups/prod"));
        let names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
        command.envs(names.into_iter().zip(keys)).env("AWS_ENDPOINT_URL", https::url(&server, ""));
        command.env("AWS_CA_BUNDLE", certificates.join("ca-cert.pem"));
        command
    };
    let run = |keys, line: &str| exits(&mut command(keys, line), 0).0;
    let count = || {
        let list = run(job, "repo list PROD --json");
        serde_json::from_slice::<Vec<serde_json::Value>>(&list).unwrap().len()
    };
    run(job, "repo init PROD --key-file key");
    for name in ["db", "logs"] {
        site.create(name, 4 * CHUNK, &[], &noise(1, 4 * CHUNK));
    }
    run(job, "backup PROD");
    run(job, "backup PROD --full");
    let refusal = "lack the permission to delete";
    fails(&mut command(job, "backup PROD --keep monthly:1"), 5, refusal);
    fails(&mut command(job, "repo prune PROD --keep monthly:1"), 5, refusal);
    fails(&mut command(job, "repo forget PROD db --all"), 5, refusal);
    assert_eq!(count(), 6);

    let listing = send(ADMIN, "GET", "/backups?list-type=2", &[]).1;
    assert!(!listing.contains("/locks/"), "{listing}");
    let manifest = elements(&listing, "Key").into_iter().find(|it| it.contains("/backups/"));
    let manifest = format!("/backups/{}", manifest.unwrap());
    let version_after = |keys, method, data: &[&str]| {
        let head = send(keys, method, &manifest, &[data, &["--dump-header", "-"]].concat()).1;
        let id = head.lines().find_map(|line| line.strip_prefix("x-amz-version-id: "));
        format!("{manifest}?versionId={}", id.expect(&head))
    };
    let good = version_after(job, "GET", &["--output", "/dev/null"]);
    let bad = version_after(job, "PUT", &["--data", "garbage"]);
    fails(&mut command(job, "repo check PROD"), 1, "is damaged");
    assert_eq!(send(job, "DELETE", &good, &[]).0, 403);
    assert_eq!(set_versioning(job, "Suspended"), 403);
    assert_eq!(send(ADMIN, "DELETE", &bad, &[]).0, 204);
    run(job, "repo check PROD --read-data 100%");
    run(ADMIN, "repo prune PROD --keep monthly:1");
    assert!(count() < 6 && run(job, "repo export PROD db -") == site.content("db"));
}
