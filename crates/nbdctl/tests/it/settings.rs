//! The choice of server and token. A token must reach only its own server.

use std::fs;

use tempfile::TempDir;

use crate::fake::{FakeApi, problem};
use crate::support::{nbdctl, run, run_against};

#[test]
fn precedence_is_flags_then_environment_then_file() {
    let (by_flag, by_env, by_file) = (FakeApi::start(), FakeApi::start(), FakeApi::start());
    let home = TempDir::new().unwrap();
    let directory = home.path().join(".config/cinderblock");
    fs::create_dir_all(&directory).unwrap();
    let file = format!("server = '{}'\ntoken = 'of-file'\noutput = 'json'\n", by_file.url());
    fs::write(directory.join("nbdctl.toml"), file).unwrap();
    let list = || {
        let mut command = nbdctl(&["shard", "list"]);
        command.env("HOME", home.path());
        command
    };
    assert!(run(&mut list()).succeeds().starts_with('['));
    assert_eq!(by_file.seen()[0].token.as_deref(), Some("Bearer of-file"));
    let with_env = || {
        let mut command = list();
        command.env("NBDCTL_SERVER", by_env.url());
        command
    };
    run(&mut with_env()).succeeds();
    // The token of the file is not for this server.
    assert_eq!(by_env.seen()[0].token, None);
    run(with_env().env("NBDCTL_TOKEN", "of-env")).succeeds();
    assert_eq!(by_env.seen()[0].token.as_deref(), Some("Bearer of-env"));
    let token = home.path().join("token");
    fs::write(&token, "of-flag\n").unwrap();
    let text = run(with_env()
        .env("NBDCTL_TOKEN", "of-env")
        .args(["--server", &by_flag.url(), "--output=table", "--token-file"])
        .arg(&token))
    .succeeds();
    assert!(text.starts_with("SHARD"), "{text}");
    assert_eq!(by_flag.seen()[0].token.as_deref(), Some("Bearer of-flag"));
    // The flags also work before the command.
    let text = run(&mut nbdctl(&["--server", &by_flag.url(), "-o", "json", "shard", "list"]));
    assert!(text.succeeds().starts_with('['));
    assert!(by_file.seen().is_empty());
}

#[test]
fn a_redirect_is_not_followed_and_no_token_leaks() {
    let (fake, other) = (FakeApi::start(), FakeApi::start());
    let elsewhere = format!("{}/api/v1/shards", other.url());
    for status in [301, 302, 307, 308] {
        fake.script("GET /shards", status, &[("location", &elsewhere)], "");
        let err =
            run(nbdctl(&["shard", "list", "--server", &fake.url()]).env("NBDCTL_TOKEN", "s3cret"))
                .fails(1, &["redirects to", &elsewhere, "not followed"]);
        assert!(!err.contains("s3cret"), "{err}");
    }
    assert!(other.seen().is_empty());
    // The token is not sent to a proxy either.
    let proxied = run(nbdctl(&["shard", "list", "--server", &fake.url()])
        .env("http_proxy", other.url())
        .env("ALL_PROXY", other.url())
        .env("NBDCTL_TOKEN", "s3cret"));
    assert_eq!(proxied.code, 1);
    assert!(other.seen().is_empty());
}

#[test]
fn authorization_errors_print_a_hint() {
    let fake = FakeApi::start();
    let unknown = problem("unauthorized", 401, "no token was given");
    fake.script("GET /shards", 401, &[], &unknown);
    run_against(&fake, &["shard", "list"]).fails(5, &["--token-file FILE", "NBDCTL_TOKEN"]);
    let err =
        run(nbdctl(&["shard", "list", "--server", &fake.url()]).env("NBDCTL_TOKEN", "s3cret"))
            .fails(5, &["does not know this token"]);
    assert!(!err.contains("s3cret"), "{err}");
    fake.script("DELETE /volumes/x", 403, &[], &problem("forbidden", 403, "reader"));
    run_against(&fake, &["volume", "rm", "x"]).fails(5, &["error: reader", "admin role"]);
}

#[test]
fn a_file_with_unknown_keys_is_refused_by_name() {
    let home = TempDir::new().unwrap();
    let path = home.path().join("mine.toml");
    fs::write(&path, "server = 'http://x'\ncolor = 'red'\n").unwrap();
    let path = path.display().to_string();
    run(&mut nbdctl(&["shard", "list", "--config", &path]))
        .fails(64, &[&format!("{path}, line 2"), "`color`"]);
    run(&mut nbdctl(&["shard", "list", "--config=/no/such.toml"])).fails(64, &["/no/such.toml"]);
}
