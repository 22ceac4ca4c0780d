//! Bare replication: a model that shows what the machine allows a system of Cinderblock's shape.
//!
//! ```text
//!  fio ──TCP──▶ proxy ──TCP──▶ leader ──TCP──▶ two followers
//! ```
//!
//! The leader and its followers append each payload to a file, with group commit. The leader
//! answers when two copies are durable. The model has no consensus, checksums, block map or
//! checkpoints, and all its threads share one process. It is no usable store: a read returns the
//! bytes at that offset of the leader's log.

mod leader;
mod log;

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Result;
use tempfile::TempDir;

use self::log::Log;
use super::{Client, Servers, System};
use crate::fio::Target;
use crate::server::{EXPORT, directory};
use crate::workload::{Volume, Workload};

/// The most that the proxy and the leader receive at once. It fits the processor's cache.
const RECEIVE_BYTES: usize = 256 << 10;

/// Serves one client at a time.
struct Model {
    address: SocketAddr,
    is_stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
    _directory: TempDir,
}

impl System {
    pub(crate) fn bare(dir: &Path) -> Result<Self> {
        let model = Model::start(directory("bare", dir)?)?;
        let client = Client::Fio(Target::Nbd(format!("nbd://{}/{EXPORT}", model.address)));
        let description = "proxy and 3 durable logs, without consensus, checksums or checkpoints";
        Ok(Self::new("bare model", description.to_owned(), client, Box::new(model)))
    }
}

impl Model {
    fn start(directory: TempDir) -> Result<Self> {
        let create = |name| Log::create(directory.path(), name);
        let mut logs = [create("leader")?, create("follower-1")?, create("follower-2")?];
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let (address, is_stopping) = (listener.local_addr()?, Arc::new(AtomicBool::new(false)));
        let stop = Arc::clone(&is_stopping);
        let thread = thread::spawn(move || {
            for client in listener.incoming().take_while(|_| !stop.load(Ordering::Acquire)) {
                if let Err(error) = client.map_err(Into::into).and_then(|it| serve(&it, &mut logs))
                {
                    eprintln!("the bare model cannot serve its client: {error:#}");
                }
            }
        });
        Ok(Self { address, is_stopping, thread: Some(thread), _directory: directory })
    }
}

impl Drop for Model {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Release);
        // The connection wakes the thread.
        if let (Ok(_), Some(thread)) = (TcpStream::connect(self.address), self.thread.take()) {
            _ = thread.join();
        }
    }
}

impl Servers for Model {
    fn pids(&self) -> Vec<u32> {
        vec![std::process::id()]
    }

    fn quiet_time(&self) -> Duration {
        Duration::ZERO
    }

    fn bytes_per_allocation(&self) -> u64 {
        0
    }

    fn supports(&self, workload: &Workload) -> bool {
        matches!(workload.volume, Volume::Filled | Volume::Cached) && !workload.has_log
    }
}

/// Runs the proxy and the replicas until the client leaves.
fn serve(client: &TcpStream, logs: &mut [Log; 3]) -> Result<()> {
    tune(client)?;
    let (to_leader, from_proxy) = connection()?;
    thread::scope(|scope| {
        scope.spawn(|| forward(client, &to_leader));
        scope.spawn(|| forward(&to_leader, client));
        let served = leader::serve(&from_proxy, logs);
        drop(from_proxy);
        served
    })
}

fn forward(mut from: &TcpStream, mut to: &TcpStream) {
    let mut buffer = vec![0; RECEIVE_BYTES];
    while let Ok(len @ 1..) = from.read(&mut buffer)
        && to.write_all(&buffer[..len]).is_ok()
    {}
    _ = to.shutdown(Shutdown::Both);
}

/// Both ends of a new connection over loopback.
fn connection() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let ends = (TcpStream::connect(listener.local_addr()?)?, listener.accept()?.0);
    tune(&ends.0)?;
    tune(&ends.1)?;
    Ok(ends)
}

/// Sets the options that Cinderblock uses within one machine.
fn tune(stream: &TcpStream) -> io::Result<()> {
    _ = rustix::net::sockopt::set_tcp_congestion(stream, "reno");
    stream.set_nodelay(true)
}
