//! Three machines of `init` with a real S3 server, a webhook and a mail server. Each problem must
//! last for the real 30 s.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use nbd_system::garage::{Garage, WRITER};
use nbd_system::receivers::{MailServer, Webhook};
use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::tools::{conda_tool, skip};

use super::support::{Shell, text};
use crate::setup::support::{Machine, three_machines};

struct World {
    machines: [Machine; 3],
    garage: Garage,
    webhook: Webhook,
    mail: MailServer,
    home: Shell,
}

impl World {
    fn start() -> Option<Self> {
        let has_mail = Path::new(MailServer::LIBRARY).exists();
        let Some(program) = conda_tool("garage").filter(|_| has_mail) else {
            skip(file!(), "needs micromamba and python3-aiosmtpd");
            return None;
        };
        let home = Shell::new();
        let garage = Garage::start(&program, &home.path("")).unwrap();
        let machines = three_machines(&home.path(""));
        let home = garage.variables(WRITER).iter().fold(home, |home, it| home.with(it.0, &it.1));
        let (webhook, mail) = (Webhook::start().unwrap(), MailServer::start().unwrap());
        let world = Self { machines, garage, webhook, mail, home };
        let shell = world.on(0);
        shell.add_repository("s3://backups/prod");
        shell.wait("repo list", |all| all[0]["reached_by"][2].is_string());
        shell.run("job add nightly --repo offsite --every 7d --limit-rate 2MiB");
        shell.run(&format!("notify add hook {}", world.webhook.url("/ops")));
        shell.run(&format!("notify add mail {} --to ops@example.com", world.mail.url()));
        Some(world)
    }

    fn on(&self, machine: usize) -> Shell {
        self.home.with_config(self.machines[machine].dir.join("nbdctl.toml"))
    }

    #[track_caller]
    fn wait_for_message(&self, text: &str) {
        for inbox in [&self.webhook.inbox, &self.mail.inbox] {
            let body = inbox.wait_for(text).body;
            assert!(body.contains("cluster prod"), "{body}");
        }
    }

    #[track_caller]
    fn assert_one_message(&self, text: &str) {
        for all in [self.webhook.inbox.all(), self.mail.inbox.all()] {
            assert_eq!(all.iter().filter(|it| it.body.contains(text)).count(), 1, "{all:#?}");
        }
    }
}

#[test]
fn a_backup_survives_its_machine_and_one_message_reports_the_loss_and_one_the_return() {
    let Some(mut world) = World::start() else { return };
    world.on(0).import("image", 32, "db --create");
    let run = world.on(0).begin_backup();
    let jobs = world.on(0).json("job list");
    let is_runner = |it: &Machine| text(&jobs[0]["runner"]).ends_with(&format!(":{}", it.api));
    let lost = world.machines.iter().position(is_runner).unwrap();
    world.machines[lost].kill();
    let (killed_at, shell) = (Instant::now(), world.on((lost + 1) % 3));
    assert!(shell.column("repo list s3://backups/prod", "id").is_empty());

    let name = &world.machines[lost].name;
    let [loss, back] = ["Problem", "Ended"].map(|state| format!("{state}: node {name} is down"));
    world.wait_for_message(&loss);
    assert!(killed_at.elapsed() < Duration::from_mins(1), "{:?}", killed_at.elapsed());
    shell.wait_for_success(&run);
    shell.assert_restores("copy", "image");

    world.machines[lost].start();
    world.wait_for_message(&back);
    shell.run("repo check s3://backups/prod --read-data 100%");
    for text in [loss.as_str(), &back, "Problem: shard 0", "Ended: shard 0"] {
        world.assert_one_message(text);
    }
}

#[test]
fn lost_credentials_are_reported_and_so_is_a_lost_majority_after_a_restart() {
    let Some(mut world) = World::start() else { return };
    world.on(0).import("image", 1, "db --create");
    world.garage.manage(&format!("key delete --yes {WRITER}")).unwrap();
    world.on(0).exits("job run nightly --wait", 1);
    world.wait_for_message("job nightly has failed");

    let [a, b, c] = &mut world.machines;
    a.kill();
    b.kill();
    let is_control = |pid: &u32| {
        fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap().contains("nbd-control")
    };
    // The machine starts it again.
    send_signal(c.pids().into_iter().find(is_control).unwrap(), Signal::KILL);
    world.wait_for_message("shard 0 is down");
}
