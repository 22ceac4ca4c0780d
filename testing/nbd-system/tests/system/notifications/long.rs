//! Outages, and real mail servers.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use nbd_system::receivers::{ANSWER_BODY, Exim, MailServer, TlsFront, Webhook};
use nbd_testkit::{require_tools, tools, wait_until};

use super::{WARNING, add, builder, set_warning, start};
use crate::setup::support::{Machine, Member as _};
use crate::tls::https::flag;
use crate::views::assert_shows;

/// Returns the certificate and its key. Without `extensions`, it is a CA and has no valid name.
fn self_signed(directory: &Path, extensions: &str) -> [PathBuf; 2] {
    let words = "req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=mail";
    let mut openssl = Command::new("openssl");
    openssl.args(words.split(' ')).args(extensions.split_whitespace()).current_dir(directory);
    assert!(openssl.output().unwrap().status.success());
    ["cert", "key"].map(|name| directory.join(name))
}

fn lacks_aiosmtpd() -> bool {
    let is_missing = !Path::new(MailServer::LIBRARY).exists();
    if is_missing {
        tools::skip(file!(), "needs python3-aiosmtpd");
    }
    is_missing
}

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
    let [sender, title, text] = ["sender", "title", "text"].map(|it| message.json()[it].clone());
    let [sender, title, text] = [&sender, &title, &text].map(|it| it.as_str().unwrap());
    assert_shows(title, &[&format!("no majority in reach of {sender}")]);
    assert_shows(text, &["or out of reach", &format!("does not answer {sender}")]);
    for harm in ["recover", "give-up", "cannot be read"] {
        assert!(!text.contains(harm), "{text}");
    }
    cluster.node_mut().start();
    ops.inbox.wait_for("Ended: shard 0 is down");
}

#[test]
fn mail_and_webhooks_arrive_with_and_without_tls() {
    require_tools!("openssl");
    if lacks_aiosmtpd() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let leaf = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE";
    let [certificate, key] = self_signed(directory.path(), leaf);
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
        assert!(error.contains(cause), "{error}");
        assert_eq!(error.contains(ANSWER_BODY), to == "nobody", "{error}");
        assert!(!operator.run("notify list", 0).contains(ANSWER_BODY));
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

#[test]
fn a_ca_file_admits_a_self_signed_server_and_no_other() {
    require_tools!("openssl");
    if lacks_aiosmtpd() {
        return;
    }
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [[certificate, key], [other, _]] =
        directories.each_ref().map(|it| self_signed(it.path(), ""));
    let (mail, webhook) = (MailServer::with_tls(&certificate, &key), Webhook::start().unwrap());
    let front = TlsFront::start(webhook.address.port(), &certificate, &key).unwrap();
    let (mail, (_cluster, operator)) = (mail.unwrap(), start(builder()));
    for (inbox, url) in [
        (&mail.inbox, format!("smtp://me:p%40ss@127.0.0.1:{} --to a@mail.invalid", mail.port)),
        (&webhook.inbox, format!("https://127.0.0.1:{}", front.port)),
    ] {
        for words in [url.clone(), format!("{url} {}", flag("ca-file", &other))] {
            operator.run(&format!("notify add ops {words}"), 0);
            assert_shows(&operator.run("notify test ops", 1), &["--ca-file"]);
            operator.run("notify rm ops", 0);
        }
        assert!(inbox.all().is_empty());
        operator.run(&format!("notify add ops {url} {}", flag("ca-file", &certificate)), 0);
        operator.run("notify test ops", 0);
        operator.run("notify rm ops", 0);
        let (_, refusal) =
            operator.try_run(&format!("notify add x {url} {}", flag("ca-file", &key)));
        assert_shows(&refusal, &["has no certificate"]);
    }
}

#[test]
fn only_a_deferred_recipient_gets_a_retry_and_an_unconfirmed_mail_gets_none() {
    if lacks_aiosmtpd() {
        return;
    }
    let [grey, mute] = [(); 2].map(|()| MailServer::start().unwrap());
    let (_cluster, operator) = start(builder());
    let to = "--to a@mail.invalid --to grey@mail.invalid";
    operator.run(&format!("notify add grey {} {to}", grey.url()), 0);
    set_warning(&operator, true);
    wait_until("the retry", || grey.inbox.all().len() >= 2);
    let targets = Vec::from_iter(grey.inbox.all().into_iter().map(|it| it.target));
    assert_eq!(targets, ["a@mail.invalid", "grey@mail.invalid"]);
    assert!(grey.inbox.all().iter().all(|it| it.body.contains(&format!("Problem: {WARNING}"))));

    operator.run(&format!("notify add mute {} --to mute@mail.invalid", mute.url()), 0);
    grey.inbox.wait_for("the server has not confirmed it");
    // Longer than the first pause after a failure.
    sleep(Duration::from_secs(8));
    assert_eq!(mute.inbox.all().len(), 1, "{:#?}", mute.inbox.all());
}

#[test]
fn exim_gets_one_mail_although_it_is_slow_strict_and_self_signed() {
    require_tools!("openssl");
    let Some(program) = tools::exim() else { return tools::skip(file!(), "needs Exim") };
    let directory = tempfile::tempdir().unwrap();
    self_signed(directory.path(), "");
    let habits = "\
acl_smtp_connect = accept delay = 20s
acl_smtp_rcpt = recipient
acl_smtp_data = accept delay = 17s
begin acl
recipient:
  deny condition = ${if !match{$sender_helo_name}{^[a-zA-Z0-9-]+[.]}}
  deny local_parts = nobody
       message = no such mailbox here
  accept";
    let exim = Exim::start(&program, directory.path(), habits).unwrap();
    let (_cluster, operator) = start(builder());
    let add = |name: &str| {
        let url = format!("smtp://127.0.0.1:{}", exim.port);
        operator.run(&format!("notify add {name} {url} --to {name}@mail.invalid"), 0)
    };
    add("nobody");
    assert_shows(&operator.run("notify test nobody", 1), &["code 550", "no such mailbox here"]);
    operator.run("notify rm nobody", 0);
    operator.wait_for_warnings("receiver", &[]);

    add("ops");
    assert_shows(&operator.run("notify test ops", 1), &["the delivery goes on"]);
    wait_until("the confirmation", || operator.run("notify list", 0).contains(" ok "));
    let log = exim.log();
    let [line] = Vec::from_iter(log.lines().filter(|it| it.contains(" <= ")))[..] else {
        panic!("{log}")
    };
    assert!(line.contains("P=esmtps") && !line.contains("@localhost"), "{line}");
}

#[test]
fn a_removed_machine_says_so_and_stays_silent_also_after_the_cluster_has_died() {
    let root = tempfile::tempdir().unwrap();
    let boot = |name: &str, arguments: &[&str]| {
        let mut machine = Machine::new(root.path(), name);
        machine.variables = vec![("NBD_TRIAL_NOTIFY_SECONDS", "6"), ("no_proxy", "127.0.0.1")];
        machine.start_with(arguments);
        machine
    };
    let mut a = boot("a", &["init", "prod"]);
    let [mut b, mut c, mut d] = ["b", "c", "d"].map(|name| boot(name, &["join", &a.token()]));
    a.wait_for_three_copies();
    let [ops, alive] = [(); 2].map(|()| Webhook::start().unwrap());
    a.run(&["notify", "add", "ops", &ops.url("/")]);
    a.run(&["notify", "add", "alive", &alive.url("/"), "--heartbeat=1s"]);
    d.run(&["notify", "test", "ops"]);
    assert_eq!(ops.inbox.wait_for("test").json()["sender"], "d");

    a.run(&["node", "remove", "d", "--wait"]);
    wait_until("the news", || d.errors().contains("sends no more notifications"));
    let assert_silence = |seconds| {
        sleep(Duration::from_secs(seconds));
        let all = [ops.inbox.take(), alive.inbox.take()].concat();
        assert!(all.iter().all(|it| it.json()["sender"] != "d"), "{all:#?}");
    };
    ops.inbox.take();
    alive.inbox.take();
    assert_silence(15);
    let health = d.nbdctl(&["health"]).output().unwrap();
    let health = String::from_utf8([health.stdout, health.stderr].concat()).unwrap();
    assert_shows(&health, &["this machine was removed from cluster prod", "nbdctl leave"]);
    assert!(!health.contains("recover"), "{health}");

    for machine in [&mut a, &mut b, &mut c, &mut d] {
        machine.kill();
    }
    d.boot();
    assert_silence(30);
    assert_shows(&(d.output() + &d.errors()), &["was removed from cluster prod"]);
}
