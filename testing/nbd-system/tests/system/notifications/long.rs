//! Outages, and a real mail server.

use std::path::Path;
use std::process::Command;

use nbd_system::receivers::{ANSWER_BODY, MailServer, TlsFront, Webhook};
use nbd_testkit::{require_tools, tools};

use super::{WARNING, add, builder, set_warning, start};
use crate::views::assert_shows;

#[test]
fn a_control_api_that_starts_in_an_outage_reports_it_and_its_end() {
    let (mut cluster, mut operator) = start(builder());
    let ops = add(&operator, "ops");
    set_warning(&operator, true);
    ops.inbox.wait_for(WARNING);
    operator.0.kill_9();
    cluster.node_mut().kill_9();

    operator.0.spawn();
    let message = ops.inbox.wait_for("Problem: shard 0 is down");
    assert!(message.json()["status"] == "down" && !message.body.contains("Ended"), "{message:?}");
    cluster.node_mut().start();
    ops.inbox.wait_for("Ended: shard 0 is down");
}

#[test]
fn mail_and_webhooks_arrive_with_and_without_tls() {
    require_tools!("openssl");
    if !Path::new(MailServer::LIBRARY).exists() {
        return tools::skip(file!(), "needs python3-aiosmtpd");
    }
    let directory = tempfile::tempdir().unwrap();
    let words = "req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=mail -addext \
                 subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE";
    let made = Command::new("openssl").args(words.split(' ')).current_dir(&directory).output();
    assert!(made.unwrap().status.success());
    let [certificate, key] = ["cert", "key"].map(|name| directory.path().join(name));
    let plain = MailServer::start().unwrap();
    let secure = MailServer::with_tls(&certificate, &key).unwrap();
    let (_cluster, operator) =
        start(builder().environment("SSL_CERT_FILE", certificate.to_str().unwrap()));

    let webhook = Webhook::start().unwrap();
    for (scheme, port, inbox, flags) in [
        ("https", webhook.address.port(), &webhook.inbox, "--format json"),
        ("smtps", plain.port, &plain.inbox, "--to a@mail.invalid"),
    ] {
        let front = TlsFront::start(port, &certificate, &key).unwrap();
        operator.run(&format!("notify add tls {scheme}://127.0.0.1:{} {flags}", front.port), 0);
        operator.run("notify test tls", 0);
        inbox.wait_for("cluster prod: test");
        operator.run("notify rm tls", 0);
    }

    let url = |login_and_host: &str| format!("smtp://{login_and_host}:{}", secure.port);
    for (url, to, cause) in [
        (plain.url(), "nobody", "code 550"),
        (url("me:wrong@127.0.0.1"), "a", "code 535"),
        (url("me:p%40ss@localhost"), "a", "certificate"),
    ] {
        operator.run(&format!("notify add bad {url} --to {to}@mail.invalid"), 0);
        let error = operator.run("notify test bad", 1);
        assert!(error.contains(cause) && !error.contains(ANSWER_BODY), "{error}");
        operator.run("notify rm bad", 0);
    }

    set_warning(&operator, true);
    for (server, url) in [(&plain, plain.url()), (&secure, url("me:p%40ss@127.0.0.1"))] {
        let to = "--to a@mail.invalid --to b@mail.invalid";
        operator.run(&format!("notify add mail{} {url} {to}", server.port), 0);
        let mail = server.inbox.wait_for(WARNING);
        assert_eq!(mail.target, "a@mail.invalid b@mail.invalid");
        assert_shows(mail.header("subject").unwrap(), &["cluster prod"]);
    }

    let picky = MailServer::start().unwrap();
    let to = "--to nobody@mail.invalid --to a@mail.invalid";
    operator.run(&format!("notify add some {} {to}", picky.url()), 0);
    let mail = picky.inbox.wait_for("refuses some of the recipients with code 550");
    assert!(!mail.body.contains(&format!("Problem: {WARNING}")), "it is sent twice: {mail:?}");
}
