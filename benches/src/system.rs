//! The storage systems that a comparison measures. No other machine can reach them. Each removes
//! its data when it is dropped, and answers a write only when the write is durable.

mod bare;
mod ceph;
mod cinderblock;
mod daemon;
mod etcd;
mod single;

use std::time::Duration;

use crate::fio::{MIXED, Target};
use crate::workload::{Volume, Workload};

pub(crate) use self::cinderblock::Attachment;
pub(crate) use self::daemon::output;

/// A running system.
pub(crate) struct System {
    pub(crate) name: String,
    /// The version and the configuration, for the report.
    pub(crate) description: String,
    pub(crate) client: Client,
    pub(crate) servers: Box<dyn Servers>,
    /// Whether the part of the volume that the jobs use has been written.
    pub(crate) is_filled: bool,
}

/// How a job reaches a system.
pub(crate) enum Client {
    Fio(Target),
    Etcd(etcd::Members),
}

/// Owns the processes and the data of a system.
pub(crate) trait Servers {
    fn pids(&self) -> Vec<u32>;

    /// How long the servers must write nothing before their background work counts as complete.
    /// Zero if they have no background work.
    fn quiet_time(&self) -> Duration;

    /// Starts the background work that the servers would otherwise do during a later run.
    fn start_deferred_work(&self) {}

    /// Disk space that a small write to an empty part of the volume takes, for all copies together.
    fn bytes_per_allocation(&self) -> u64;

    /// Whether the servers can run this workload.
    fn supports(&self, _workload: &Workload) -> bool {
        true
    }

    /// The checkpoints so far, as the mean of the replicas.
    fn checkpoints(&self) -> Option<f64> {
        None
    }

    /// The Raft term. A change during a run means that there was an election.
    fn term(&self) -> Option<f64> {
        None
    }
}

impl System {
    fn new(name: &str, description: String, client: Client, servers: Box<dyn Servers>) -> Self {
        Self { name: name.to_owned(), description, client, servers, is_filled: false }
    }

    pub(crate) fn supports(&self, workload: &Workload) -> bool {
        let overwrites = workload.volume == Volume::Filled && workload.job.rw != MIXED;
        match &self.client {
            Client::Fio(
                Target::Nbd(_) | Target::Volumes(_) | Target::NbdTls { .. } | Target::Rbd(_),
            ) => self.servers.supports(workload),
            Client::Fio(Target::Files { .. }) => overwrites,
            Client::Etcd(_) => overwrites && workload.job.block_kib == 4,
        }
    }
}
