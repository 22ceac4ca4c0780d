//! Repositories in a bucket: their secrets, and servers that misbehave.

use std::fs;

use nbd_system::receivers::{ANSWER_BODY, Answer, Webhook};

use super::support::{Shell, Site, text};
use crate::support::bucket::{StandIn, State};
use crate::support::command::tool;

const LOCATION: &str = "s3://bucket/prod";
const SECRET: &str = "credential-that-stays-secret";
const URL_TOKEN: &str = "path-that-stays-secret";

fn with_server(shell: &Shell, url: &str) -> Shell {
    let shell = shell.with("AWS_ENDPOINT_URL", url).with("AWS_REGION", "us-east-1");
    shell.with("AWS_ACCESS_KEY_ID", "ours").with("AWS_SECRET_ACCESS_KEY", SECRET)
}

#[test]
fn a_failed_repo_add_keeps_the_key_of_the_repository_that_it_has_created() {
    let bucket = StandIn::start(State { forbids_deletions: true, ..State::default() });
    let (_site, shell) = Site::start();
    let shell = with_server(&shell, &bucket.url());
    let add = format!("repo add offsite {LOCATION} --key-file key");
    shell.prints(&add, 3, "keep the new key");
    bucket.state().forbids_deletions = false;
    shell.run(&add);
}

#[test]
fn secrets_and_the_answers_of_servers_appear_nowhere() {
    let (bucket, webhook) = (StandIn::start(State::default()), Webhook::start().unwrap());
    let (site, shell) = Site::start();
    let mut seen = with_server(&shell, &bucket.url()).add_repository(LOCATION);
    for status in [307, 403] {
        webhook.answer(Answer::Status(status));
        let add = format!("repo add refused {LOCATION} --key-file key");
        seen += &with_server(&shell, &webhook.url("")).exits(&add, 64);
        let requests = webhook.inbox.take();
        assert!(!requests.is_empty() && requests.iter().all(|it| !it.target.contains("/moved")));
    }
    shell.import("image", 1, "db --create");
    for line in [
        format!("notify add ops {}/{URL_TOKEN}", webhook.url("")).as_str(),
        "job add nightly --repo offsite --every 7d",
        "job run nightly --wait",
        "volume restore db --repo offsite --as copy --wait",
        "repo list",
        "job list",
        "notify list",
        "health",
        "events",
    ] {
        seen += &shell.run(&format!("{line} --json"));
    }
    for page in ["", "/backups", "/notifications", "/operations", "/events"] {
        let page = site.control.get(&format!("/console{page}"));
        assert_eq!(page.status, 200, "{}", page.body);
        seen += &page.body;
    }
    let root = site.cluster.directory();
    let files_with = |text: &str| tool("grep").args(["-rlF", text]).arg(root).outcome().stdout;
    assert_ne!(files_with(LOCATION), "", "the search finds what is not sealed");
    shell.run(&format!("support-bundle {}", root.join("bundle.tar").display()));
    let texts = [seen, site.control.stderr(), site.cluster.front().stderr()];
    fs::write(root.join("replies-pages-and-logs"), texts.concat()).unwrap();
    let key = fs::read_to_string(shell.path("key")).unwrap();
    for secret in [key.trim(), SECRET, URL_TOKEN, ANSWER_BODY] {
        assert_eq!(files_with(secret), "", "{secret}");
    }
}

#[test]
fn a_bucket_that_hangs_stalls_neither_the_api_nor_other_jobs() {
    let bucket = StandIn::start(State::default());
    let (_site, shell) = Site::start();
    shell.import("image", 1, "db --create");
    with_server(&shell, &bucket.url()).add_repository(LOCATION);
    shell.run("job add nightly --repo offsite --every 7d");

    // The server needs its state for each answer.
    let hang = bucket.state();
    let run = shell.json("job run nightly");
    let show = format!("operation show {}", text(&run["id"]));
    shell.wait(&show, |run| text(&run["message"]).contains("runs job"));
    let searches = [(); 8].map(|()| shell.command("repo backups offsite").spawn().unwrap());
    shell.import("newer", 1, "db --overwrite");
    shell.run("repo init near --key-file key");
    shell.run("repo add near near");
    shell.run("job add other --repo near --every 7d");
    shell.run("job run other --wait");
    shell.run("health");
    assert_eq!(shell.json(&show)["state"], "running");
    shell.run(&format!("operation cancel {}", text(&run["id"])));

    drop(hang);
    for mut search in searches {
        search.wait().unwrap();
    }
    shell.run("job run nightly --wait");
    shell.assert_restores("copy", "newer");
}

#[test]
fn backups_that_hang_leave_a_permit_to_another_repository() {
    let bucket = StandIn::start(State::default());
    let (_site, shell) = Site::start();
    with_server(&shell, &bucket.url()).add_repository(LOCATION);
    shell.run("repo init near --key-file key");
    shell.run("repo add near near");
    for job in ["a", "b"] {
        for volume in [format!("{job}1"), format!("{job}2")] {
            shell.import("image", 8, &format!("{volume} --create"));
            shell.run(&format!("volume label {volume} job={job}"));
        }
        shell.run(&format!(
            "job add {job} --repo offsite --every 7d -l job={job} --limit-rate 4KiB"
        ));
    }
    shell.run("job run a");
    shell.run("job run b");
    shell.wait("snapshot list", |it| it[2].is_object());

    let _hang = bucket.state();
    shell.run("job add other --repo near --every 7d");
    shell.wait_for_success(text(&shell.json("job run other")["id"]));
}
