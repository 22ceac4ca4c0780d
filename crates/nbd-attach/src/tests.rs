//! `Machine` and the device manager, with a fake driver and scripted servers on real sockets.

mod driver;
mod server;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_proto::constants::option_reply::{
    ERR_INVALID, ERR_PLATFORM, ERR_POLICY, ERR_UNKNOWN, ERR_UNSUP,
};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use self::driver::FakeDriver;
use self::server::{Answer, Server};
use crate::dial::Claim;
use crate::driver::{Driver as _, Timeouts};
use crate::manager::{self, Settings};
use crate::record::StateDirectory;
use crate::{
    AttachOptions, Device, DialError, Error, Growth, Machine, Migration, State, Target, WriterFile,
    WriterId,
};

const SIZE: u64 = 1 << 20;
const DEVICE: Device = Device::FIRST;
const OPTIONS: AttachOptions =
    AttachOptions { device: None, block_size: 4096, retry_for: Duration::ZERO };
pub(crate) const SETTINGS: Settings = Settings {
    stall_timeout: Duration::from_secs(600),
    probe_interval: Duration::MAX,
    grow_interval: None,
};

pub(crate) struct Fixture {
    pub(crate) machine: Machine,
    driver: Arc<FakeDriver>,
    servers: [Server; 2],
    target: Target,
    directory: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let (directory, driver) = (TempDir::new().unwrap(), Arc::new(FakeDriver::default()));
        let state = StateDirectory::new(directory.path().join("devices"));
        let machine = Machine { driver: Arc::clone(&driver) as _, directory: state };
        let servers = [Server::start(), Server::start()];
        let target = Target {
            volume: "vol".to_owned(),
            writer_id: WriterId::random(),
            read_only: false,
            snapshot: None,
            servers: servers.iter().map(|server| server.address.clone()).collect(),
            follows_cluster: false,
            preference: crate::Preference::default(),
            migration: Migration::Off,
            tls: None,
        };
        Self { machine, driver, servers, target, directory }
    }

    pub(crate) async fn attached() -> Self {
        let fixture = Self::new();
        assert_eq!(fixture.attach().await.unwrap(), DEVICE);
        fixture
    }

    pub(crate) async fn attach(&self) -> Result<Device, Error> {
        self.machine.attach(self.target.clone(), None, OPTIONS).await
    }

    /// Attaches through `server` like `nbdctl attach --writer-file`.
    async fn boot(&self, server: &Server, file: &Path) -> Result<Device, Error> {
        let (writer_id, servers) = (WriterId::random(), vec![server.address.clone()]);
        let target = Target { writer_id, servers, ..self.target.clone() };
        self.machine.attach(target, Some(WriterFile::open(file)?), OPTIONS).await
    }

    async fn manage(&self, settings: Settings) -> JoinHandle<()> {
        let running = manager::run(self.machine.clone(), settings);
        let manager = tokio::spawn(async { panic!("{:?}", running.await) });
        wait_until("the manager", || self.machine.has_manager() == Some(true)).await;
        manager
    }

    fn answer(&self, answer: Answer) {
        self.servers.iter().for_each(|server| server.answer(answer));
    }

    /// The export names of all sessions so far, with `ID` for the writer ID.
    fn sessions(&self) -> Vec<String> {
        let names = self.servers.iter().flat_map(Server::sessions);
        let mut names: Vec<_> =
            names.map(|name| name.replace(&self.target.writer_id.to_string(), "ID")).collect();
        names.sort();
        names
    }

    fn state(&self) -> Option<State> {
        self.machine.list().unwrap().pop().map(|listed| listed.state)
    }

    /// Closes the device's connection at its server, and sends the kernel's event.
    fn cut(&self) {
        self.servers.iter().for_each(Server::close_sessions);
        self.driver.send_event();
    }

    async fn wait_for_sockets(&self, count: usize) {
        wait_until("a new socket", || self.driver.with(DEVICE, |it| it.sockets) == count).await;
    }
}

async fn wait_until(what: &str, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_device_is_attached_once_and_detached_when_unused() {
    let fixture = Fixture::attached().await;
    assert_eq!(fixture.attach().await.unwrap(), DEVICE, "a repeated attach changes nothing");
    assert_eq!(fixture.sessions(), ["vol@single:ID"]);
    assert!(matches!(fixture.state(), Some(State::Connected { .. })));
    assert_eq!(fixture.driver.timeouts(DEVICE), Timeouts::Patient);
    let other = Target { volume: "other".to_owned(), ..fixture.target.clone() };
    assert!(matches!(
        fixture.machine.attach(other, None, OPTIONS).await,
        Err(Error::WriterInUse(_))
    ));

    fixture.driver.with(DEVICE, |device| device.is_claimed = true);
    assert!(matches!(fixture.machine.detach(DEVICE, false), Err(Error::Mounted(_))));
    fixture.driver.with(DEVICE, |device| device.is_claimed = false);
    fixture.machine.detach(DEVICE, false).unwrap();
    assert_eq!(fixture.state(), None);
    assert!(matches!(fixture.machine.detach(DEVICE, false), Err(Error::Unmanaged(_))));
}

// Goal: a second `incoming` would bring a device with stale data back into the queue.
#[tokio::test]
async fn a_waiting_device_only_resumes_and_ends_at_a_take_over() {
    for (answer, is_taken_over) in [(Answer::TakenOver, true), (Answer::Refuse(ERR_POLICY), false)]
    {
        let mut fixture = Fixture::new();
        fixture.target.migration = Migration::Incoming;
        fixture.attach().await.unwrap();
        let manager = fixture.manage(SETTINGS).await;
        fixture.cut();
        fixture.wait_for_sockets(2).await;
        assert_eq!(fixture.sessions(), ["vol@single:ID,incoming", "vol@single:ID,resume"]);
        fixture.answer(answer);
        fixture.cut();
        wait_until("the end", || matches!(fixture.state(), Some(State::Failed { .. }))).await;
        assert_eq!(fixture.state().unwrap().is_taken_over(), is_taken_over);
        manager.abort();
    }
}

#[tokio::test]
async fn an_old_cluster_is_named_as_the_obstacle_to_a_migration() {
    let mut fixture = Fixture::new();
    fixture.target.migration = Migration::Migratable;
    for (code, part) in [(ERR_INVALID, "too old"), (ERR_UNSUP, "nbdctl cluster upgrade")] {
        fixture.answer(Answer::Refuse(code));
        let error = fixture.attach().await.unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
}

// Goal: a machine is cut off, and is started again elsewhere from the same disk.
#[tokio::test]
async fn a_second_instance_of_a_machine_ends_the_device_of_the_first() {
    let (first, second) = (Fixture::new(), Fixture::new());
    let (server, file) = (&first.servers[0], &first.directory.path().join("writer.toml"));
    server.answer(Answer::OneWriter);
    first.boot(server, file).await.unwrap();
    second.boot(server, file).await.unwrap();
    let sessions = server.sessions();
    assert_eq!(second.boot(server, file).await.unwrap(), DEVICE);
    assert_eq!(server.sessions(), sessions, "a repeated attach changes nothing");

    first.cut();
    let _managers = (first.manage(SETTINGS).await, second.manage(SETTINGS).await);
    wait_until("the end", || matches!(first.state(), Some(State::Failed { .. }))).await;
    second.wait_for_sockets(2).await;
}

// Goal: the file never forgets the ID that holds the volume, however often an attach is killed.
#[tokio::test]
async fn a_machine_gets_its_volume_back_after_interrupted_attaches() {
    let crashed = Fixture::new();
    let (server, file) = (&crashed.servers[0], &crashed.directory.path().join("writer.toml"));
    server.answer(Answer::OneWriter);
    crashed.boot(server, file).await.unwrap();
    let holder = WriterFile::open(file).unwrap().newest().unwrap();
    let content = || fs::read(file).unwrap();
    for _ in 0..3 {
        server.answer(Answer::OnlyResumes);
        let (rebooted, before) = (Fixture::new(), content());
        tokio::select! {
            biased;
            () = wait_until("a new ID", || content() != before) => {}
            attached = rebooted.boot(server, file) => panic!("{attached:?}"),
        }
        server.answer(Answer::Refuse(ERR_PLATFORM));
        rebooted.boot(server, file).await.unwrap_err();
    }
    // The earlier ID holds the volume again, as if the last disconnect had been lost.
    server.answer(Answer::OneWriter);
    let servers = vec![server.address.clone()];
    let earlier = Target { writer_id: holder, servers, ..crashed.target.clone() };
    earlier.dial(Claim::Resume, None, SETTINGS.stall_timeout).await.unwrap();
    Fixture::new().boot(server, file).await.unwrap();
    let resumed = earlier.dial(Claim::Resume, None, SETTINGS.stall_timeout).await;
    assert!(matches!(resumed, Err(DialError::Refused(_))), "{resumed:?}");
}

// Goal: a refused attach interrupts the living first instance of its machine only once.
#[tokio::test]
async fn a_refused_attach_resumes_the_earlier_writer_once() {
    let (first, second) = (Fixture::new(), Fixture::new());
    let (server, file) = (&first.servers[0], &first.directory.path().join("writer.toml"));
    first.boot(server, file).await.unwrap();
    server.answer(Answer::Held);
    assert!(matches!(second.boot(server, file).await, Err(Error::Dial(DialError::Refused(_)))));
    let sessions = server.sessions();
    assert_eq!(sessions[1..], [format!("{},resume", sessions[0])]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn attaches_at_once_with_one_writer_file_make_one_device() {
    let fixture = Fixture::new();
    let (server, file) = (&fixture.servers[0], &fixture.directory.path().join("writer.toml"));
    server.answer(Answer::OneWriter);
    let (runtime, start) = (tokio::runtime::Handle::current(), std::sync::Barrier::new(4));
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                start.wait();
                assert_eq!(runtime.block_on(fixture.boot(server, file)).unwrap(), DEVICE);
            });
        }
    });
    let stored = WriterFile::open(file).unwrap().newest().unwrap();
    assert_eq!(server.sessions(), [format!("vol@single:{stored}")]);
}

// Goal: after a crash, an operator looks at the volume before the machine writes again.
#[tokio::test]
async fn a_read_only_device_leaves_the_holder_in_the_writer_file() {
    let (crashed, mut reading) = (Fixture::new(), Fixture::new());
    let (server, file) = (&crashed.servers[0], &crashed.directory.path().join("writer.toml"));
    server.answer(Answer::OneWriter);
    crashed.boot(server, file).await.unwrap();
    reading.target.read_only = true;
    for _ in 0..2 {
        assert_eq!(reading.boot(&reading.servers[0], file).await.unwrap(), DEVICE);
    }
    assert_eq!(reading.sessions().len(), 1, "a repeated attach changes nothing");
    Fixture::new().boot(server, file).await.unwrap();
}

// Goal: a device can be ended although `attach` was killed before it wrote the record.
#[tokio::test]
async fn a_device_without_a_valid_record_is_detached() {
    for content in [None, Some("damaged")] {
        let fixture = Fixture::attached().await;
        let record = fixture.directory.path().join("devices/nbd0.toml");
        content.map_or_else(|| fs::remove_file(&record), |text| fs::write(&record, text)).unwrap();
        fixture.machine.detach(DEVICE, false).unwrap();
        assert_eq!(fixture.state(), None);
    }
}

#[tokio::test]
async fn the_device_of_a_killed_attach_gets_its_record() {
    let fixture = Fixture::attached().await;
    let directory = fixture.directory.path().join("devices");
    fs::rename(directory.join("nbd0.toml"), directory.join("pending.toml")).unwrap();
    assert_eq!(fixture.state(), Some(State::Unmanaged));
    assert_eq!(fixture.attach().await.unwrap(), DEVICE);
    assert!(matches!(fixture.state(), Some(State::Connected { .. })));
}

#[tokio::test]
async fn a_failed_attach_ends_only_its_own_device() {
    let fixture = Fixture::attached().await;
    fixture.machine.undo_attach(DEVICE, WriterId::random()).unwrap();
    assert!(matches!(fixture.state(), Some(State::Connected { .. })));
    fixture.machine.undo_attach(DEVICE, fixture.target.writer_id).unwrap();
    assert_eq!(fixture.state(), None);
}

// Goal: a restart of `nbd-volume@` works although udev still has the detached device open.
#[tokio::test]
async fn an_attach_waits_until_its_detached_device_is_closed() {
    let fixture = Fixture::attached().await;
    fixture.machine.directory.lock().unwrap().remove(DEVICE).unwrap();
    let close = async { fixture.driver.disconnect(DEVICE).unwrap() };
    let (attached, ()) = tokio::join!(biased; fixture.attach(), close);
    assert_eq!(attached.unwrap(), DEVICE);
}

// Goal: an older server never gets a name with a suffix in `NBD_OPT_GO`, which would create a
// volume.
#[tokio::test]
async fn older_servers_are_told_from_missing_volumes() {
    let mut fixture = Fixture::new();
    for read_only in [false, true] {
        fixture.target.read_only = read_only;
        for answer in [Answer::Old { creates: true }, Answer::Old { creates: false }] {
            fixture.answer(answer);
            assert!(matches!(fixture.attach().await, Err(Error::Dial(DialError::Unsupported(_)))));
        }
        fixture.answer(Answer::Refuse(ERR_UNKNOWN));
        assert!(matches!(fixture.attach().await, Err(Error::Dial(DialError::NoVolume))));
    }
    fixture.answer(Answer::RefuseSession(ERR_UNSUP));
    assert!(matches!(fixture.attach().await, Err(Error::Dial(DialError::Unsupported(_)))));
    assert!(fixture.sessions().is_empty());
}

#[tokio::test]
async fn a_device_never_gets_another_snapshot_with_the_same_name() {
    let mut fixture = Fixture::new();
    (fixture.target.read_only, fixture.target.snapshot) = (true, Some("snapshot 7".to_owned()));
    fixture.answer(Answer::Snapshot("snapshot 7"));
    assert_eq!(fixture.attach().await.unwrap(), DEVICE);
    let _manager = fixture.manage(SETTINGS).await;
    fixture.cut();
    fixture.wait_for_sockets(2).await;
    fixture.answer(Answer::Snapshot("snapshot 8"));
    fixture.cut();
    wait_until("the end", || matches!(fixture.state(), Some(State::Failed { .. }))).await;
}

#[tokio::test]
async fn a_read_only_device_never_gets_another_branch() {
    let mut fixture = Fixture::new();
    fixture.target.read_only = true;
    fixture.answer(Answer::Branch(Some("branch 7")));
    assert_eq!(fixture.attach().await.unwrap(), DEVICE);
    let _manager = fixture.manage(SETTINGS).await;
    // The last two are an older server, and a new one with an older leader.
    for (sockets, branch) in [(2, Some("branch 7")), (3, None), (4, Some(""))] {
        fixture.answer(Answer::Branch(branch));
        fixture.cut();
        fixture.wait_for_sockets(sockets).await;
    }
    fixture.answer(Answer::Branch(Some("branch 8")));
    fixture.cut();
    wait_until("the end", || matches!(fixture.state(), Some(State::Failed { .. }))).await;
}

#[tokio::test]
async fn a_failed_attach_frees_the_volume() {
    let fixture = Fixture::new();
    fixture.answer(Answer::Serve(SIZE + 512));
    assert!(matches!(fixture.attach().await, Err(Error::BlockSize { .. })));
    assert!(fixture.servers.iter().any(Server::got_disconnect));
    assert_eq!(fixture.state(), None);
}

#[tokio::test]
async fn a_lost_connection_is_resumed_after_temporary_refusals() {
    let fixture = Fixture::attached().await;
    let _manager = fixture.manage(SETTINGS).await;
    fixture.answer(Answer::Refuse(ERR_PLATFORM));
    fixture.cut();
    let has_error = || matches!(fixture.state(), Some(State::Reconnecting { last_error: Some(_) }));
    wait_until("the reason", has_error).await;
    fixture.servers[0].answer(Answer::Serve(SIZE));
    fixture.servers[1].answer(Answer::Silent);
    fixture.wait_for_sockets(2).await;
    assert_eq!(fixture.sessions(), ["vol@single:ID", "vol@single:ID,resume"]);
    let server = fixture.servers[0].address.clone();
    assert_eq!(fixture.state(), Some(State::Connected { server }));
}

// Goal: a replica that lacks the volume's shard does not end a device whose own server restarts.
#[tokio::test]
async fn one_server_without_the_volume_does_not_end_the_device() {
    let fixture = Fixture::attached().await;
    let _manager = fixture.manage(SETTINGS).await;
    fixture.servers[0].answer(Answer::Refuse(ERR_PLATFORM));
    fixture.servers[1].answer(Answer::Refuse(ERR_UNKNOWN));
    fixture.cut();
    let reason = || match fixture.state() {
        Some(State::Failed { reason }) => panic!("the device has failed: {reason}"),
        Some(State::Reconnecting { last_error }) => last_error,
        _ => None,
    };
    wait_until("the reason", || reason().is_some()).await;
    assert!(reason().unwrap().contains("does not know the volume"), "{:?}", reason());
    fixture.servers[0].answer(Answer::Serve(SIZE));
    fixture.wait_for_sockets(2).await;
}

// Goal: neither a restart of the manager nor a stray event replaces a working connection.
// Method: the growth proves that the task has checked the connection and gone on.
#[tokio::test]
async fn a_new_manager_replaces_only_dead_connections() {
    let fixture = Fixture::attached().await;
    let manager =
        fixture.manage(Settings { grow_interval: Some(Duration::ZERO), ..SETTINGS }).await;
    let second = manager::run(fixture.machine.clone(), SETTINGS).await;
    assert!(matches!(second, Err(Error::ManagerRuns(_))));
    fixture.driver.send_event();
    fixture.answer(Answer::Serve(2 * SIZE + 512));
    wait_until("growth", || fixture.driver.with(DEVICE, |it| it.status.size) == 2 * SIZE).await;
    assert_eq!(fixture.sessions(), ["vol@single:ID"]);

    manager.abort();
    manager.await.unwrap_err();
    assert_eq!(fixture.machine.has_manager(), Some(false));
    fixture.cut();
    let _manager = fixture.manage(SETTINGS).await;
    fixture.wait_for_sockets(2).await;
}

#[tokio::test]
async fn a_lost_right_or_volume_ends_the_device() {
    for (answer, expected) in [
        (Answer::RefuseSession(ERR_POLICY), "another writer"),
        (Answer::Refuse(ERR_UNKNOWN), "does not exist"),
        (Answer::Serve(SIZE / 2), "smaller"),
    ] {
        let fixture = Fixture::attached().await;
        let _manager = fixture.manage(SETTINGS).await;
        fixture.answer(answer);
        fixture.cut();
        wait_until("the end", || matches!(fixture.state(), Some(State::Failed { .. }))).await;
        assert!(format!("{:?}", fixture.state()).contains(expected), "{:?}", fixture.state());
        assert_eq!(fixture.driver.status(DEVICE), None);
        fixture.machine.detach(DEVICE, false).unwrap();
        assert_eq!(fixture.state(), None);
    }
}

#[tokio::test]
async fn a_stalled_connection_is_replaced() {
    let fixture = Fixture::attached().await;
    let _manager =
        fixture.manage(Settings { stall_timeout: Duration::from_millis(1), ..SETTINGS }).await;
    fixture.driver.with(DEVICE, |device| device.status.activity.in_flight = 1);
    wait_until("strict timeouts", || fixture.driver.timeouts(DEVICE) == Timeouts::Strict).await;
    fixture.driver.with(DEVICE, |device| {
        device.status.activity.in_flight = 0;
        device.socket.shutdown(std::net::Shutdown::Both).unwrap();
    });
    fixture.driver.send_event();
    fixture.wait_for_sockets(2).await;
    wait_until("patient timeouts", || fixture.driver.timeouts(DEVICE) == Timeouts::Patient).await;
}

#[tokio::test]
async fn an_idle_device_leaves_a_frozen_server() {
    let (fixture, moment) = (Fixture::attached().await, Duration::from_millis(1));
    let settings = Settings { stall_timeout: moment, probe_interval: moment, ..SETTINGS };
    let _manager = fixture.manage(settings).await;
    wait_until("strict timeouts", || fixture.driver.timeouts(DEVICE) == Timeouts::Strict).await;
    assert_eq!(fixture.driver.with(DEVICE, |device| device.status.activity.in_flight), 1);
}

#[tokio::test]
async fn the_record_of_a_vanished_device_is_removed() {
    let fixture = Fixture::attached().await;
    fixture.driver.disconnect(DEVICE).unwrap();
    let _manager = fixture.manage(SETTINGS).await;
    wait_until("the removal", || fixture.machine.directory.devices().unwrap().is_empty()).await;
    assert_eq!(fixture.sessions(), ["vol@single:ID"]);
}

#[tokio::test]
async fn a_device_grows_only_while_connected_and_never_shrinks() {
    let fixture = Fixture::attached().await;
    fixture.answer(Answer::Serve(SIZE / 2));
    assert_eq!(fixture.machine.grow(DEVICE).await.unwrap(), Growth { from: SIZE, to: SIZE });
    fixture.answer(Answer::Serve(2 * SIZE));
    assert_eq!(fixture.machine.grow(DEVICE).await.unwrap(), Growth { from: SIZE, to: 2 * SIZE });
    fixture.answer(Answer::Serve(3 * SIZE));
    fixture.cut();
    wait_until("the loss", || matches!(fixture.state(), Some(State::Reconnecting { .. }))).await;
    assert!(matches!(fixture.machine.grow(DEVICE).await, Err(Error::Disconnected(_))));
}

#[tokio::test]
async fn only_a_device_without_chosen_servers_follows_the_learnt_addresses() {
    let fixture = Fixture::attached().await;
    let dir = fixture.directory.path();
    let chosen = Target { tls: Some(dir.to_owned()), ..fixture.target.clone() };
    let following = Target { follows_cluster: true, ..chosen.clone() };
    assert_eq!(following.current_servers(), chosen.servers);

    let (new, kept) = ("new.invalid:1".to_owned(), chosen.servers[1].clone());
    nbd_ca::Addresses { api: Vec::new(), nbd: vec![new.clone(), kept.clone()] }.save(dir).unwrap();
    assert_eq!(chosen.current_servers(), chosen.servers);
    let servers = following.current_servers();
    assert_eq!(servers, [kept, new]);
    assert!(following.is_same(Target { servers, ..following.clone() }));
}

#[tokio::test]
async fn a_near_server_that_opens_no_session_keeps_no_device_from_the_others() {
    let (mut fixture, own) = (Fixture::new(), Server::start());
    fixture.answer(Answer::OnMachine(0));
    own.answer(Answer::OnlyDescribes(nbd_service::machine::id()));
    fixture.target.preference.wait = Duration::from_secs(60).into();
    fixture.target.preference.local_server = Some(own.address.clone());
    let options = AttachOptions { retry_for: Duration::from_secs(2), ..OPTIONS };
    fixture.machine.attach(fixture.target.clone(), None, options).await.unwrap();
    assert_eq!(fixture.sessions().len(), 1);
}

#[tokio::test]
async fn each_connection_prefers_the_own_machine_unless_it_was_just_lost() {
    let (mut fixture, own) = (Fixture::new(), Server::start());
    fixture.answer(Answer::OnMachine(0));
    own.answer(Answer::OnMachine(nbd_service::machine::id()));
    fixture.target.preference.wait = Duration::from_secs(60).into();
    fixture.target.preference.local_server = Some(own.address.clone());
    fixture.attach().await.unwrap();
    let _manager = fixture.manage(SETTINGS).await;
    let sessions = || (own.sessions().len(), fixture.sessions().len());
    assert_eq!(sessions(), (1, 0));
    for (sockets, expected) in [(2, (1, 1)), (3, (2, 1))] {
        own.close_sessions();
        fixture.cut();
        fixture.wait_for_sockets(sockets).await;
        assert_eq!(sessions(), expected);
    }
}
