//! Checked I/O of a client that has joined.

use std::path::Path;

use nbd_testkit::Target;
use nbd_testkit::load::{FinishedLoad, Load, LoadOptions};
use nbd_tls::Tls;

use super::support::{Client, Machine, Member as _};

/// Verified clients of one machine's load balancer.
pub(crate) struct Traffic {
    pub(crate) target: Target,
    pub(crate) load: Load,
}

impl Traffic {
    pub(crate) fn start(client: &Client, machine: &Machine) -> Self {
        let options = LoadOptions {
            volume: format!("load-{}", machine.name),
            threads: 2,
            depth: 4,
            region_bytes: 256 << 10,
            pace: 20,
            ..LoadOptions::default()
        };
        let size = format!("--size={}", options.volume_bytes());
        machine.run(&["volume", "create", &options.volume, &size]);
        let target = target(&client.dir.join("tls"), machine);
        Self { load: Load::start(std::slice::from_ref(&target), options), target }
    }

    pub(crate) fn make_progress(&self) {
        self.load.expect_answers(10);
    }

    pub(crate) fn stop(self) -> FinishedLoad {
        self.make_progress();
        self.load.stop().unwrap()
    }
}

pub(crate) fn target(tls: &Path, machine: &Machine) -> Target {
    Target::external(&machine.name, machine.nbd).with_tls(Tls::open_client(tls).unwrap())
}
