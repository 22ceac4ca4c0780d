//! Restores and imports into volumes that clients want, with kills, damage and full disks.

mod import;
mod long;
mod restore;

use nbd_proto::constants::option_reply::ERR_PLATFORM;
use nbd_testkit::{ClientError, noise, wait_until};
use serde_json::Value;

use crate::mirror::site::{CHUNK, Site};
use crate::support::gate::Paused;

/// The request that opens a volume to clients.
const RELEASE: &str = "/release";

/// A cluster whose volume `db` has these many chunks of data, and the repository `r`.
fn start(chunks: u64) -> Site {
    prepare(Site::start(), chunks)
}

fn prepare(site: Site, chunks: u64) -> Site {
    site.api.create_volume("db", chunks * CHUNK);
    site.scribble(0..chunks, 1);
    exits(site.repo("init r --key-file key"), 0);
    site
}

fn exits(mut command: std::process::Command, code: i32) -> Vec<u8> {
    crate::up::support::exits(&mut command, code).0
}

impl Site {
    fn repo(&self, line: &str) -> std::process::Command {
        self.command(&format!("repo {line}"))
    }

    /// Overwrites whole chunks with data that does not compress.
    fn scribble(&self, chunks: std::ops::Range<u64>, seed: u64) {
        let mut client = self.cluster.front().connect("db").unwrap();
        for chunk in chunks {
            client.write(chunk * CHUNK, &noise(seed << 32 | chunk, 64 << 10)).unwrap();
        }
        client.disconnect().unwrap();
        self.wait_idle();
    }

    /// Runs a backup or restore of one volume, and returns its report.
    #[track_caller]
    fn report(&self, line: &str) -> Value {
        let [report]: [Value; 1] =
            serde_json::from_str(&self.run(&format!("{line} --json"), 0, "")).unwrap();
        report
    }

    /// Runs `command` until the cluster has given `db` a fill, and holds that response.
    fn pause_after_fill(&self, mut command: std::process::Command) -> Paused {
        self.gate.pause_reply(&mut command, "/fill ").unwrap()
    }

    /// Checks that `db` is closed, and that health warns because nobody writes it.
    #[track_caller]
    fn assert_unfinished(&self) {
        self.assert_closed();
        wait_until("the warning", || self.warnings() == ["volume_unfinished"]);
    }

    /// Checks that all clients of `db` are told to wait, and that operators see why.
    #[track_caller]
    fn assert_closed(&self) {
        for export in ["db", "db@ro", "db@single", &format!("db@single:{}", "1".repeat(32))] {
            let refusal = self.cluster.front().connect(export).unwrap_err();
            let is_temporary = matches!(refusal, ClientError::Refused { error: ERR_PLATFORM, .. });
            assert!(is_temporary && refusal.to_string().contains("has not finished"), "{refusal}");
        }
        self.run("volume list", 0, "unfinished");
    }
}
