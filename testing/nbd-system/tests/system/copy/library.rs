//! Backup, restore and mirror as a service runs them: by calls of `nbd-copy`, without `nbdctl`.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use nbd_api_client::{Client, requests};
use nbd_backup::store::Location;
use nbd_backup::{Key, Repository};
use nbd_copy::backup::{self, Selection};
use nbd_copy::mirror::{Mirror, Overwrite};
use nbd_copy::{CopyOptions, Failure, FailureKind, ManagedCluster, Progress, Reporter, restore};
use nbd_testkit::{Cluster, DEADLINE, ServerProcess, noise};
use tokio::runtime::Runtime;

const DATA_BYTES: usize = 3 << 20;

/// Cancels a copy, if one is set, as soon as that begins to move data.
#[derive(Debug, Default)]
struct Canceller(OnceLock<Weak<Progress>>);

impl Reporter for Canceller {
    fn begin_phase(&self) {
        if let Some(progress) = self.0.get().and_then(Weak::upgrade)
            && progress.bytes().1 > 0
        {
            progress.cancel();
        }
    }

    fn info(&self, text: &str) {
        println!("{text}");
    }

    fn warn(&self, text: &str) {
        println!("{text}");
    }

    fn volume_failed(&self, name: &str, failure: &Failure) {
        println!("{name}: {failure}");
    }
}

struct Site {
    control: ServerProcess,
    cluster: Cluster,
}

impl Site {
    fn start() -> Self {
        let cluster = Cluster::builder().default_size("8MiB").start();
        Self { control: cluster.control(), cluster }
    }

    fn client(&self) -> Client {
        let (host, port) = self.control.http_address();
        Client::new(format!("http://{host}:{port}").parse().unwrap(), None, None).unwrap()
    }

    fn managed(&self, progress: Arc<Progress>) -> ManagedCluster {
        let (host, port) = self.cluster.node().nbd_address();
        let options = CopyOptions {
            nbd: nbd_copy::NbdServers::new(format!("{host}:{port}").parse()).unwrap(),
            certificates: None,
            read_limit: None,
            verify: false,
            restart: false,
            retry_for: DEADLINE,
            state_directory: Ok(self.cluster.directory().join("state")),
        };
        ManagedCluster::new(Arc::new(self.client()), options, progress)
    }

    fn write(&self, volume: &str, data: &[u8]) {
        self.cluster.node().connect(volume).unwrap().write(0, data).unwrap();
    }

    fn read(&self, export: &str) -> Vec<u8> {
        self.cluster.node().connect(export).unwrap().read(0, DATA_BYTES).unwrap()
    }

    fn description(&self, volume: &str) -> String {
        self.client().ask(&requests::volume(volume)).unwrap().description
    }
}

fn progress() -> Arc<Progress> {
    Progress::new(Arc::new(Canceller::default()))
}

/// Each call has its own runtime, whose end closes the call's connections.
fn run<T>(call: impl Future<Output = T> + Send) -> T {
    Runtime::new().unwrap().block_on(call)
}

#[test]
fn a_cancelled_restore_continues_in_the_next_call() {
    let (site, data) = (Site::start(), noise(1, DATA_BYTES));
    site.write("db", &data);
    let source = site.cluster.directory().join("repository");
    let store = Location::Directory(source.clone()).create(None).unwrap();
    let repository = run(Repository::init(store, &Key::generate())).unwrap();
    let (all, cluster) = (Selection::default(), site.managed(progress()));
    let saved = run(backup::to_repository(&all, &repository, None, &cluster)).unwrap();
    assert_eq!((saved.done.len(), saved.result), (1, Ok(())));

    let options = restore::Options {
        source,
        repository: Some(repository),
        names: vec!["db".to_owned()],
        new_name: Some("copy".to_owned()),
        ..Default::default()
    };
    let canceller = Arc::new(Canceller::default());
    let cancelled = Progress::new(canceller.clone());
    canceller.0.set(Arc::downgrade(&cancelled)).unwrap();
    let failure = run(restore::run(&options, &site.managed(cancelled))).unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Cancelled, "{failure}");
    assert!(site.description("copy").starts_with("Do not use"));

    let restored = run(restore::run(&options, &site.managed(progress()))).unwrap();
    assert_eq!(restored.result, Ok(()));
    assert!(!restored.done[0].is_kept);
    assert_eq!(site.description("copy"), site.description("db"));
    assert!(site.read("copy") == data);
}

// Goal: a successor takes an open volume for a restored one, once the journal says "written".
#[test]
fn a_restore_that_counts_as_written_never_opens_the_old_content() {
    let (site, data) = (Site::start(), noise(1, DATA_BYTES));
    site.write("db", &data);
    let store = Location::Directory(site.cluster.directory().join("repository"));
    let repository = run(Repository::init(store.create(None).unwrap(), &Key::generate())).unwrap();
    let (all, cluster) = (Selection::default(), site.managed(progress()));
    run(backup::to_repository(&all, &repository, None, &cluster)).unwrap().result.unwrap();
    let directory = run(repository.volumes()).unwrap()[0];
    let saved = run(repository.find(directory, None)).unwrap().unwrap();
    site.write("db", &noise(2, DATA_BYTES));

    let target = restore::Target { name: "db".to_owned(), is_copy: false, overwrite: true };
    for loses_reply in [true, false] {
        let journal: Box<restore::Journal> = Box::new(move |milestone: restore::Milestone| {
            let is_lost = loses_reply && matches!(milestone, restore::Milestone::Written { .. });
            let lost = Failure::new(FailureKind::Unavailable, "no reply");
            Box::pin(std::future::ready(if is_lost { Err(lost) } else { Ok(()) }))
        });
        let cluster = site.managed(progress());
        let result = run(restore::run_one(&repository, &saved, &target, &*journal, &cluster));
        let fill = site.client().ask(&requests::volume("db")).unwrap().fill;
        assert_eq!((result.is_err(), fill.is_some()), (loses_reply, loses_reply), "{result:?}");
    }
    assert!(site.read("db") == data);
}

#[test]
fn a_missing_volume_is_a_failure_of_its_own_kind() {
    let site = Site::start();
    let selection = Selection { names: vec!["db".to_owned()], ..Selection::default() };
    let (dir, cluster) = (site.cluster.directory().join("images"), site.managed(progress()));
    let failure = run(backup::to_directory(&selection, &dir, &cluster)).unwrap_err();
    assert_eq!(failure.kind(), FailureKind::NotFound, "{failure}");
}

#[test]
fn the_second_round_of_a_mirror_builds_on_the_first() {
    let (source, standby) = (Site::start(), Site::start());
    let mut base = None;
    for seed in [1, 2] {
        let data = noise(seed, DATA_BYTES);
        source.write("db", &data);
        let mirror = Mirror {
            name: "db",
            from: source.managed(progress()),
            to: standby.managed(progress()),
            may_overwrite: &AtomicBool::new(false),
            standby_hint: "check the standby".to_owned(),
            overwrite: Overwrite::Any,
        };
        let report = run(mirror.round()).unwrap();
        assert_eq!(report.base, base);
        assert!(standby.read(&report.snapshot.export) == data);
        base = Some(report.snapshot.name);
    }
}
