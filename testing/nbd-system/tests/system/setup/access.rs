//! Invitations, tokens, revocations and changes of the CA in a cluster that holds its record.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nbd_testkit::{ClientError, ConnectOptions, NbdClient, nbdctl, wait_until};
use nbd_tls::Tls;
use nbd_tls::files::CA_CERT;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::setup::support::{Client, Machine, Member, three_machines};
use crate::tls::https::flag;
use crate::up::support::exits;

const CREATE_VOLUME: [&str; 5] = ["volume", "create", "vol1", "--size=1MiB", "--key=k"];

fn client(root: &Path, inviter: &impl Member, name: &str) -> Client {
    Client::join(root, name, &inviter.invite(&["client", name]))
}

fn attach(client: &Client, port: u16) -> Result<NbdClient, ClientError> {
    attach_with(Tls::open_client(&client.dir.join("tls")).unwrap(), port)
}

fn attach_with(tls: Tls, port: u16) -> Result<NbdClient, ClientError> {
    let options =
        ConnectOptions { export: "vol1".to_owned(), tls: Some(tls), ..Default::default() };
    NbdClient::connect_with(("127.0.0.1", port), &options)
}

fn succeeds(mut command: Command) -> bool {
    command.output().unwrap().status.success()
}

/// A request to one machine from a caller that has a token, but no certificate.
fn with_token(machine: &Machine, token: &str) -> Command {
    let dir = machine.dir.with_extension("trust");
    fs::create_dir_all(&dir).unwrap();
    fs::copy(machine.dir.join("tls/root").join(CA_CERT), dir.join(CA_CERT)).unwrap();
    let mut command = nbdctl();
    command.args(["volume", "list", &flag("tls", &dir)]).env("NBDCTL_TOKEN", token);
    command.arg(format!("--server=127.0.0.1:{}", machine.api));
    command
}

fn new_token(machine: &Machine, name: &str) -> String {
    machine.run(&["token", "create", "admin", name]).trim().to_owned()
}

fn certificates_of(member: &impl Member, name: &str) -> Vec<Value> {
    let all = member.json(&["ca", "list", "--all"]);
    all.as_array().unwrap().iter().filter(|it| it["name"] == name).cloned().collect()
}

fn files_below(path: PathBuf) -> Vec<PathBuf> {
    match fs::read_dir(&path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files_below(entry.path())).collect(),
        Err(_) => Vec::from_iter(path.is_file().then_some(path)),
    }
}

#[test]
fn revocations_reach_every_machine_and_survive_restarts() {
    let root = TempDir::new().unwrap();
    let mut machines = three_machines(root.path());
    let [a, b, c] = &machines;
    a.run(&CREATE_VOLUME);
    let keys = [a, b, c].map(|it| fs::read(it.dir.join("tls/ca/sealing.key")).unwrap());
    assert!(keys.iter().all(|key| *key == keys[0]), "the sealing keys differ");
    let [removed, kept] = ["me", "you"].map(|name| new_token(a, name));
    for machine in &machines {
        wait_until("the token", || succeeds(with_token(machine, &removed)));
    }
    b.run(&["token", "rm", "me"]);
    for machine in &machines {
        exits(&mut with_token(machine, &removed), 5);
    }
    assert_eq!(c.run(&["token", "list", "--output=name"]), "you\n");

    let [web, db] = ["web", "db"].map(|name| client(root.path(), a, name));
    let mut connection = attach(&web, c.nbd).unwrap();
    connection.write(0, &[7; 512]).unwrap();
    assert_eq!(b.json(&["ca", "revoke", "web"])[0]["role"], "client");
    assert!(machines.iter().all(|machine| attach(&web, machine.nbd).is_err()));
    wait_until("the end of the connection", || connection.read(0, 512).is_err());

    machines.iter_mut().for_each(Machine::kill);
    machines.iter_mut().for_each(Machine::boot);
    for machine in &mut machines {
        machine.wait_until_serving();
        assert!(attach(&web, machine.nbd).is_err());
        wait_until("the other client", || attach(&db, machine.nbd).is_ok());
        wait_until("the other token", || succeeds(with_token(machine, &kept)));
        exits(&mut with_token(machine, &removed), 5);
    }
}

#[test]
fn an_invitation_gives_only_what_it_names() {
    let root = TempDir::new().unwrap();
    let a = Machine::init(root.path(), "a");
    let join = |token: &str, dir: &str| {
        let mut command = nbdctl();
        command.args(["join", token, &flag("dir", &root.path().join(dir))]).stdout(Stdio::null());
        command
    };
    let token = a.invite(&["client", "web"]);
    let racers = ["one", "two"].map(|dir| join(&token, dir).spawn());
    let mut codes = racers.map(|racer| racer.unwrap().wait().unwrap().code());
    codes.sort_unstable();
    assert_eq!(codes, [Some(0), Some(5)]);
    assert_eq!(certificates_of(&a, "web").len(), 1);
    exits(&mut a.nbdctl(&["invite", "client", "web"]), 3);

    let unwanted = a.json(&["invite", "client", "db"]);
    let [id, token] = ["id", "token"].map(|field| unwanted[field].as_str().unwrap());
    assert!(a.run(&["invite", "list"]).contains(id));
    exits(&mut a.nbdctl(&["invite", "rm", token]), 64);
    a.run(&["invite", "rm", id]);
    exits(&mut join(token, "db"), 5);

    let admin = Client::join(root.path(), "ann", &a.invite(&["admin", "ann", "--project=shop"]));
    admin.run(&["volume", "create", "shop/vol1", "--size=1MiB"]);
    for line in [
        "invite machine",
        "invite client till --project=shop",
        "invite list",
        "token create admin ops",
        "ca revoke web",
        "ca rotate",
    ] {
        exits(&mut admin.nbdctl(&Vec::from_iter(line.split(' '))), 5);
    }
    let (_, errors) = exits(&mut a.nbdctl(&["token", "rm", "ann"]), 0);
    assert!(errors.contains("ca revoke ann"), "{errors}");
}

#[test]
fn secrets_appear_only_in_the_output_that_creates_them() {
    let root = TempDir::new().unwrap();
    let a = Machine::init(root.path(), "a");
    let (invitation, token) = (a.invite(&["client", "web"]), new_token(&a, "me"));
    Client::join(root.path(), "web", &invitation);
    wait_until("the token", || succeeds(with_token(&a, &token)));
    let mut secrets = vec![a.token(), invitation, token];

    let bundle = exits(&mut a.nbdctl(&["support-bundle", "-"]), 0).0;
    let mut texts = vec![("the bundle".to_owned(), String::from_utf8_lossy(&bundle).into_owned())];
    for line in ["events", "invite list", "token list", "ca list"] {
        let answer = a.json(&Vec::from_iter(line.split(' ')));
        assert_ne!(answer, json!([]), "{line}");
        texts.push((line.to_owned(), answer.to_string()));
    }
    texts.push(("the logs".to_owned(), a.errors()));
    for file in files_below(a.dir.clone()) {
        // The running services replace files.
        let text = String::from_utf8_lossy(&fs::read(&file).unwrap_or_default()).into_owned();
        if file.starts_with(a.dir.join("tls")) && text.starts_with("-----BEGIN PRIVATE KEY") {
            secrets.extend(text.lines().nth(1).map(str::to_owned));
        } else {
            texts.push((file.display().to_string(), text));
        }
    }
    assert!(secrets.len() >= 8, "the keys were not found");
    for (place, text) in &texts {
        assert!(!secrets.iter().any(|secret| text.contains(secret)), "{place} has a secret");
    }
}

mod long {
    use std::thread;
    use std::time::Duration;

    use nbd_ca::{Addresses, Authority, Role, Validity};

    use super::*;
    use crate::tls::https::{cluster, nbdctl_with, strict_ca};

    /// Each request refreshes the directory, also one that the client may not make.
    fn refresh(client: &Client) {
        succeeds(client.nbdctl(&["health"]));
    }

    #[test]
    fn a_client_learns_new_machines_and_outlives_the_first() {
        let root = TempDir::new().unwrap();
        let mut a = Machine::init(root.path(), "a");
        let admin = Client::join(root.path(), "ann", &a.invite(&["admin", "ann"]));
        let _others = ["b", "c"].map(|name| Machine::join(root.path(), name, &a.token()));
        a.wait_for_three_copies();
        wait_until("the addresses", || {
            refresh(&admin);
            let Addresses { api, nbd } = Addresses::load(&admin.dir.join("tls")).unwrap();
            (api.len(), nbd.len()) == (3, 3)
        });
        a.kill();
        wait_until("a leader", || succeeds(admin.nbdctl(&CREATE_VOLUME)));
        client(root.path(), &admin, "web");
        let (_, errors) = exits(&mut admin.nbdctl(&["ca", "revoke", "web"]), 0);
        assert!(errors.contains("node a"), "{errors}");
    }

    #[test]
    fn a_rotation_waits_for_clients_and_force_gives_up_only_the_absent() {
        let root = TempDir::new().unwrap();
        let machines = three_machines(root.path());
        let [a, b, _] = &machines;
        a.run(&CREATE_VOLUME);
        let [web, absent] = ["web", "absent"].map(|name| client(root.path(), a, name));
        let old_ca = fs::read_to_string(web.dir.join("tls").join(CA_CERT)).unwrap();
        wait_until("the step of the clients", || {
            exits(&mut a.nbdctl(&["ca", "rotate", "--timeout=3s"]), 4).1.contains("client absent")
        });

        let mut force = b.nbdctl(&["ca", "rotate", "--force", "--timeout=1s"]);
        let rotation = thread::spawn(move || exits(&mut force, 0).1);
        while !rotation.is_finished() {
            refresh(&web);
            thread::sleep(Duration::from_secs(1));
        }
        let errors = rotation.join().unwrap();
        assert!(errors.contains("going on without client absent\n"), "{errors}");
        wait_until("the end of the old CA", || {
            refresh(&web);
            !fs::read_to_string(web.dir.join("tls").join(CA_CERT)).unwrap().contains(&old_ca)
        });
        for machine in &machines {
            wait_until("the client", || attach(&web, machine.nbd).is_ok());
            assert!(attach(&absent, machine.nbd).is_err());
        }
        attach(&client(root.path(), a, "late"), b.nbd).unwrap();
    }

    #[test]
    fn renew_brings_back_a_cluster_whose_certificates_have_all_expired() {
        let root = TempDir::new().unwrap();
        let mut machines = three_machines(root.path());
        client(root.path(), &machines[0], "web");
        machines[0].run(&["ca", "revoke", "web"]);
        machines.iter_mut().for_each(Machine::kill);
        for machine in &mut machines {
            let ca = Authority::open(&machine.dir.join("tls")).unwrap();
            ca.renew(&[], &[], Some(Validity::expired())).unwrap();
            assert_eq!(machine.json(&["ca", "renew"]).as_array().unwrap().len(), 4);
            machine.boot();
        }
        machines.iter_mut().for_each(Machine::wait_until_serving);
        let [a, b, c] = &machines;
        a.wait_for_three_copies();
        b.run(&CREATE_VOLUME);
        attach(&client(root.path(), c, "db"), a.nbd).unwrap();
        let [web] = &certificates_of(c, "web")[..] else { panic!("web has been renewed") };
        assert!(web["revoked_at"].is_string());
    }

    #[test]
    fn a_running_cluster_with_files_adopts_its_ca_and_then_takes_joins() {
        let (root, ca) = (TempDir::new().unwrap(), strict_ca());
        let admin = ca.issue(Role::Admin, "ops", Validity::default());
        let cluster = cluster(&ca);
        let _balancer = cluster.balancer_with(&[&flag("tls", &ca.balancer())]);
        let control = cluster
            .control_with(&[&flag("tls", &ca.control()), &flag("ca", ca.authority().path())]);
        let command = |words: &[&str]| {
            let mut command = nbdctl_with(&control, &admin);
            command.args(words);
            command
        };
        wait_until("a volume", || succeeds(command(&CREATE_VOLUME)));
        exits(&mut command(&["invite", "machine"]), 3);

        let dir = flag("dir", ca.authority().path());
        let before = exits(nbdctl().args(["ca", "list", "--json", &dir]), 0).0;
        wait_until("the adoption", || succeeds(command(&["ca", "adopt", &dir])));
        assert_eq!(exits(&mut command(&["ca", "list", "--json", &dir]), 0).0, before);

        let line = String::from_utf8(exits(&mut command(&["invite", "machine"]), 0).0).unwrap();
        let b = Machine::join(root.path(), "b", line.trim().strip_prefix("nbdctl join ").unwrap());
        let keys = [cluster.directory(), &b.dir.join("tls/ca")].map(|it| it.join("sealing.key"));
        assert_eq!(fs::read(&keys[0]).unwrap(), fs::read(&keys[1]).unwrap());
        attach(&client(root.path(), &b, "web"), b.nbd).unwrap();
        attach_with(Tls::open_client(&admin).unwrap(), b.nbd).unwrap();
    }
}
