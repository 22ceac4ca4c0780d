//! The test fixture: one node, and a good client that must be served throughout.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nbd_testkit::nbd_ca::{Mode, Policy};
use nbd_testkit::{Cluster, ClusterBuilder, ConnectOptions, NbdClient, NodeProcess, TestCa};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

/// Maximum latency for a good client. It is far above the normal millisecond, to tolerate a busy
/// machine. It is well below the 10 s or more that waiting behind a hostile client would take.
const LATENCY_MAX: Duration = Duration::from_secs(5);

/// Number of blocks that the good client uses.
const BLOCKS: usize = 512;
const BLOCK_BYTES: usize = 4096;

/// Minimum number of operations by the good client, even in a short test.
const OPERATIONS_MIN: u64 = 50;

thread_local! {
    /// Whether the clients of this thread's test use TLS.
    pub(crate) static USES_TLS: Cell<bool> = const { Cell::new(false) };
}

/// A cluster of one node and a good client on a volume of its own. [`finish`](Self::finish) checks
/// what must hold after every scenario.
pub(crate) struct Fixture {
    bystander: Option<Bystander>,
    cluster: Cluster,
    _ca: Option<TestCa>,
}

impl Fixture {
    /// Starts the node and the good client.
    pub(crate) fn start(mut builder: ClusterBuilder) -> Self {
        let policy = Policy::all(Mode::Allow);
        let ca = USES_TLS.get().then(|| TestCa::new("test", &["nbd-1-1"], policy));
        if let Some(ca) = &ca {
            builder = builder.argument(&format!("--tls={}", ca.directory("nbd-1-1").display()));
        }
        let mut cluster = builder.start();
        if let Some(ca) = &ca {
            cluster.node_mut().set_client_tls(ca.client_tls("alice"));
        }
        let bystander = Some(Bystander::start(cluster.node()));
        Self { bystander, cluster, _ca: ca }
    }

    pub(crate) fn node(&self) -> &NodeProcess {
        self.cluster.node()
    }

    /// Asserts that the good client got correct and timely replies, that a new client is served,
    /// and that the node is running and logged no error.
    pub(crate) fn finish(mut self) {
        assert!(self.cluster.node_mut().is_running(), "the node exited");
        assert_new_client_is_served(self.node());
        let bystander = self.bystander.take().expect("`finish` runs only once");
        let (operations, worst) = bystander.stop();
        println!("good client: {operations} operations, the slowest took {worst:?}");
        assert!(worst < LATENCY_MAX, "an operation of the good client took {worst:?}");
        let log = self.node().stderr();
        assert_eq!(log.contains("alice"), USES_TLS.get(), "clients use TLS only on request");
        let bad = log.lines().find(|line| line.contains(" ERROR ") || line.contains("panicked"));
        assert_eq!(bad, None, "the node logged an error");
    }
}

/// Asserts that a new client can attach, write and read.
pub(crate) fn assert_new_client_is_served(node: &NodeProcess) {
    let started = Instant::now();
    let mut client = connect(node, "fresh");
    let mut data = vec![0; 1 << 20];
    StdRng::seed_from_u64(started.elapsed().subsec_nanos().into()).fill_bytes(&mut data);
    client.write(12_345, &data).expect("write as a fresh client");
    assert!(client.read(12_345, data.len()).expect("read as a fresh client") == data);
    client.disconnect().expect("disconnect a fresh client");
    assert!(started.elapsed() < LATENCY_MAX, "a fresh client needed {:?}", started.elapsed());
}

fn connect(node: &NodeProcess, export: &str) -> NbdClient {
    let options = ConnectOptions { timeout: 4 * LATENCY_MAX, ..node.target().options(export) };
    NbdClient::connect_with(node.nbd_address(), &options).expect("attach as a good client")
}

/// A client that writes and reads its own volume until it is stopped, and checks every byte.
struct Bystander {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<(u64, Duration)>,
}

impl Bystander {
    fn start(node: &NodeProcess) -> Self {
        let client = connect(node, "bystander");
        let stop = Arc::new(AtomicBool::new(false));
        let stop_flag = Arc::clone(&stop);
        let thread = thread::spawn(move || run_bystander(client, &stop_flag));
        Self { stop, thread }
    }

    /// Returns the number of completed operations and the maximum latency.
    fn stop(self) -> (u64, Duration) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the good client was not served")
    }
}

fn run_bystander(mut client: NbdClient, stop: &AtomicBool) -> (u64, Duration) {
    let mut random = StdRng::seed_from_u64(1);
    let mut model = vec![0_u8; BLOCKS * BLOCK_BYTES];
    let (mut operations, mut worst) = (0, Duration::ZERO);
    while operations < OPERATIONS_MIN || !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        let count = random.random_range(1..=4);
        let first = random.random_range(0..=BLOCKS - count);
        let range = first * BLOCK_BYTES..(first + count) * BLOCK_BYTES;
        let offset = range.start as u64;
        if random.random_bool(0.5) {
            random.fill_bytes(&mut model[range.clone()]);
            client.write(offset, &model[range]).expect("write as the good client");
        } else {
            let data = client.read(offset, range.len()).expect("read as the good client");
            assert!(data == model[range], "the good client read other bytes than it wrote");
        }
        operations += 1;
        worst = worst.max(started.elapsed());
        // Keep the load steady but light.
        thread::sleep(Duration::from_millis(2));
    }
    let data = client.read(0, model.len()).expect("read all as the good client");
    assert!(data == model, "the good client's volume holds other bytes than it wrote");
    (operations, worst)
}
