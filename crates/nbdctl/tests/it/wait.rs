//! `--wait` of `health` and `node ok-to-stop`.

use nbd_testkit::{ScriptedReply as Reply, ScriptedServer};
use serde_json::json;

use crate::support::{Run, nbdctl, run};

fn check(line: &str, replies: impl IntoIterator<Item = Reply>) -> Run {
    let server = ScriptedServer::start(replies);
    run(nbdctl(&["--json", "--server", &server.url]).args(line.split(' ')))
}

fn health(status: &str, reason: &str) -> Reply {
    let shard = json!({"shard": 0, "status": status, "reason": reason});
    Reply::ok(&json!({"status": status, "shards": [shard]}))
}

#[test]
fn the_wait_outlasts_outages_and_names_each_reason_once() {
    let lags = ["a lags by 20", "a lags by 3"].map(|reason| health("degraded", reason));
    let replies = [Reply::default()].into_iter().chain(lags).chain([health("ok", "")]);
    let Run { code, out, err } = check("health --wait", replies);
    assert_eq!((code, err.lines().count()), (0, 2), "{err}");
    assert!(
        err.ends_with("waiting: shard 0: a lags by 20\n") && !out.contains("degraded"),
        "{err}"
    );
}

#[test]
fn a_refusal_or_the_timeout_ends_the_wait() {
    for line in ["health --wait", "node ok-to-stop a --wait"] {
        let replies = [Reply::problem(503, "unavailable"), Reply::problem(401, "unauthorized")];
        assert_eq!(check(line, replies).code, 5, "{line}");
    }
    assert_eq!(check("health --wait --timeout=1s", vec![health("degraded", ""); 9]).code, 1);
}
