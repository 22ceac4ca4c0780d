//! `nbdctl repo serve`.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command};

use nbd_proto::{NbdError, ReplyStyle};
use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::{ClientError, ConnectOptions, NbdClient, list_exports, noise, require_tools};
use serde_json::Value;

use super::{CHUNK, repo_in, start};
use crate::support::command::tool;

/// A running server on a free port.
pub(super) struct Server {
    child: Child,
    address: String,
}

impl Server {
    pub(super) fn start(mut command: Command) -> Self {
        let mut child = command.args(["--listen=127.0.0.1:0", "--json"]).spawn().unwrap();
        let Some(line) = BufReader::new(child.stdout.take().unwrap()).lines().next() else {
            panic!("{:?}", child.wait_with_output());
        };
        let printed: Value = serde_json::from_str(&line.unwrap()).unwrap();
        Self { child, address: printed["address"].as_str().unwrap().to_owned() }
    }

    pub(super) fn connect(&self, export: &str) -> Result<NbdClient, ClientError> {
        NbdClient::connect(&self.address, export)
    }

    /// Returns the server's messages.
    fn stop(mut self) -> String {
        send_signal(self.child.id(), Signal::INT);
        assert!(self.child.wait().unwrap().success());
        std::io::read_to_string(self.child.stderr.take().unwrap()).unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[track_caller]
fn assert_fails<T>(result: Result<T, ClientError>, code: NbdError) {
    assert_eq!(result.err().and_then(|error| error.nbd_error()), Some(code));
}

#[test]
fn standard_clients_list_map_and_copy_backups() {
    require_tools!["nbdinfo", "nbdcopy", "qemu-img"];
    let old = [noise(1, 2 * CHUNK), vec![0; 30 * CHUNK], noise(2, CHUNK + 512)].concat();
    let site = start(&old);
    site.repo("serve r --listen=127.0.0.1:0", 2, "no backup");
    let first = site.report("backup r");
    site.up.connect("db").write(0, b"new").unwrap();
    let second = site.report("backup r");
    fs::write(site.path("new"), site.content("db")).unwrap();
    let server = Server::start(repo_in(&site.path(""), "serve r"));
    site.repo(&format!("serve r --listen={}", server.address), 1, "--listen");
    // A later backup must not change what a name means.
    site.up.connect("db").write(0, b"later").unwrap();
    site.report("backup r");

    let uri = |export: &str| format!("nbd://{}/{export}", server.address);
    let listed = tool("nbdinfo").args(["--list", &uri("")]).run();
    assert_eq!(listed.matches("is_read_only: true").count(), 3, "{listed}");
    let map = tool("nbdinfo").args(["--map", &uri("db")]).run();
    let map = Vec::from_iter(map.split_whitespace()).join(" ");
    assert_eq!(map, "0 131072 0 data 131072 1966080 3 hole,zero 2097152 66048 0 data");
    for export in ["db", &format!("db@{:.19}Z", second["time"].as_str().unwrap())] {
        let compare = ["compare", "-f", "raw", "-F", "raw", &uri(export)];
        tool("qemu-img").args(compare).arg(site.path("new")).run();
    }
    let by_id = uri(&format!("db@{}", first["id"].as_str().unwrap()));
    tool("nbdcopy").arg(by_id).arg(site.path("old")).run();
    assert!(fs::read(site.path("old")).unwrap() == old);
    assert!(!server.stop().contains("warning"));
}

#[test]
fn writes_and_damage_fail_only_their_own_request() {
    let data = noise(1, 9 * CHUNK);
    let site = start(&data);
    site.report("backup r");
    let pack = site.objects("packs").remove(0);
    let mut content = fs::read(&pack).unwrap();
    content[4 * CHUNK + CHUNK / 2] ^= 1;
    fs::write(pack, content).unwrap();
    let server = Server::start(repo_in(&site.path(""), "serve r db"));
    for replies in [ReplyStyle::Simple, ReplyStyle::Structured, ReplyStyle::Extended] {
        let allocation_context = replies != ReplyStyle::Simple;
        let options = ConnectOptions {
            export: "db".into(),
            replies,
            allocation_context,
            ..Default::default()
        };
        let mut client = NbdClient::connect_with(&server.address, &options).unwrap();
        assert_fails(client.write(0, &[1; CHUNK]), NbdError::Perm);
        assert_fails(client.read(1, data.len()), NbdError::Inval);
        assert_fails(client.read(0, data.len()), NbdError::Io);
        assert!(client.read(7, 3 * CHUNK).unwrap() == data[7..][..3 * CHUNK]);
        assert!(client.read(0, 0).unwrap().is_empty());
    }
    assert!(server.stop().contains("cannot read \"db\" at byte 0"));
}

#[test]
fn an_older_backup_does_not_stand_in_for_a_damaged_newest_one() {
    let site = start(&noise(1, CHUNK));
    site.report("backup r");
    site.report("backup r");
    fs::write(site.objects("backups").iter().max().unwrap(), "damaged").unwrap();
    let server = Server::start(repo_in(&site.path(""), "serve r"));
    assert_eq!(list_exports(&server.address).unwrap().len(), 1);
    assert!(server.connect("db").unwrap_err().to_string().contains("no backup has this name"));
    assert!(server.stop().contains("a backup of db is not served"));
}
