//! `setup.toml`: what this machine has joined, and how far the setup has come. It has no secret.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nbd_ca::Authority;
use nbd_map::Join;
use nbd_model::cluster_map::DiskName;
use nbd_model::{ClusterId, NodeName};
use nbd_service::HostPort;
use serde::{Deserialize, Serialize};

use super::layout::Layout;
use super::machine::Machine;
use super::{files, settings};
use crate::api::Settings;
use crate::failure::{CONFLICT, Failure};

const HEADER: &str = "# `nbdctl init` and `nbdctl join` record their work here. Do not edit.\n";

const FILE: &str = "setup.toml";

/// Takes the place of `setup.toml` while `nbdctl leave` works.
const LEAVING_FILE: &str = "leaving.toml";

/// The last finished step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stage {
    /// The files around this one belong to the cluster.
    Claimed,
    /// The certificates and `nbdctl.toml` exist, so the invitation is no longer needed.
    Certified,
    /// The node has its data directory. From now on, an empty one means a missing disk.
    Configured,
    /// The user has seen the summary.
    Finished,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    pub(super) stage: Stage,
    pub(super) cluster: String,
    /// `None` until `init` has formed the cluster.
    pub(super) cluster_id: Option<String>,
    /// A short hash that recognizes the used token. `None` after `init`.
    pub(super) invitation: Option<String>,
    /// Of the machine or client.
    pub(super) name: String,
    /// The gRPC addresses of the other nodes at the time of the join, and those of `--peer`.
    pub(super) nodes: Vec<String>,
    /// `None` for a client.
    pub(super) machine: Option<Machine>,
    /// The data directory before its first move, which a script may still name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) first_data_dir: Option<PathBuf>,
    /// The directories of removed disks, and those that further disks have left.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) former_dirs: Vec<PathBuf>,
    /// The settings before a change that is not complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) former: Option<Machine>,
    /// Whether `init` has taken the data of an existing cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_new_ca: bool,
    /// Whether `nbdctl leave` has found that the data may go. Without its keys, a repeated command
    /// cannot ask the cluster again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) may_delete_data: bool,
}

impl Progress {
    pub(super) fn path(layout: &Layout) -> PathBuf {
        layout.config.join(FILE)
    }

    /// Returns `None` for a new machine. Fails if it has the files of another kind of setup.
    pub(super) fn load(layout: &Layout) -> Result<Option<Self>, Failure> {
        if Self::leaving(layout)?.is_some() {
            return Err(Failure::new(CONFLICT, "this machine has begun to leave its cluster")
                .hint("repeat `nbdctl leave`, and then this command"));
        }
        let Some(mut progress) = Self::read(&Self::path(layout))? else {
            return layout.refuse_other_setup().map(|()| None);
        };
        let is_set_up = progress.stage >= Stage::Configured;
        // The operator may have moved the data since.
        if let Some(machine) = progress.machine.as_mut().filter(|_| is_set_up) {
            for node in machine.nodes() {
                let data_dir = settings::data_dir(layout, &node.name)?;
                let Some(data_dir) = data_dir.filter(|it| *it != node.data_dir) else { continue };
                machine.set_disk(node.number, &data_dir);
                if node.number == 1 {
                    progress.first_data_dir.get_or_insert(node.data_dir);
                } else {
                    progress.former_dirs.push(node.data_dir);
                }
            }
        }
        Ok(Some(progress))
    }

    /// Takes the lock. It may create a directory, so the checks come first, and `seen` may be old.
    pub(super) fn lock(layout: &Layout, seen: Option<&Self>) -> Result<File, Failure> {
        let lock = layout.lock()?;
        if Self::load(layout)?.as_ref() != seen {
            let failure = Failure::new(CONFLICT, "another command has just set up this machine");
            return Err(failure.hint("repeat this command"));
        }
        Ok(lock)
    }

    pub(super) fn save(&mut self, layout: &Layout, stage: Stage) -> anyhow::Result<()> {
        self.stage = stage;
        self.write(&Self::path(layout))
    }

    /// The setup that an interrupted `nbdctl leave` has begun to undo.
    pub(super) fn leaving(layout: &Layout) -> anyhow::Result<Option<Self>> {
        Self::read(&layout.config.join(LEAVING_FILE))
    }

    /// After this, the machine cannot start any more, and only `nbdctl leave` continues.
    pub(super) fn begin_leaving(&self, layout: &Layout) -> anyhow::Result<()> {
        self.write(&layout.config.join(LEAVING_FILE))?;
        files::remove(&Self::path(layout))
    }

    pub(super) fn finish_leaving(layout: &Layout) -> anyhow::Result<()> {
        files::remove(&layout.config.join(LEAVING_FILE))
    }

    /// Whether `init` has made a new cluster here.
    pub(super) const fn is_founder(&self) -> bool {
        self.invitation.is_none() && !self.has_new_ca
    }

    /// The gRPC addresses that this machine knows of other machines.
    pub(super) fn other_nodes(&self) -> Vec<String> {
        let Some(map) = self.machine.as_ref().and_then(Machine::stored_map) else {
            return self.nodes.clone();
        };
        let others = map.nodes.into_iter().filter(|(name, _)| !self.has_disk(name));
        others.map(|(_, node)| node.addresses.grpc).collect()
    }

    /// Whether `node` is named as a disk of this machine.
    pub(super) fn has_disk(&self, node: &NodeName) -> bool {
        DiskName::of_node(node.as_str(), &self.name).is_some()
    }

    pub(super) fn add_nodes(&mut self, addresses: &[String]) {
        self.nodes.retain(|known| !addresses.contains(known));
        self.nodes.splice(..0, addresses.iter().cloned());
    }

    /// How to ask the recorded nodes, and those at the `further` addresses, for the map.
    pub(super) fn join(&self, further: &[String]) -> anyhow::Result<Join> {
        let addresses = self.nodes.iter().chain(further).map(|address| address.parse::<HostPort>());
        Ok(Join {
            addresses: addresses.collect::<Result<_, _>>()?,
            name: Some(self.cluster.parse()?),
            id: self.cluster_id.as_deref().map(str::parse).transpose()?,
        })
    }

    fn read(path: &Path) -> anyhow::Result<Option<Self>> {
        let parsed = files::read(path)?.map(|text| toml::from_str(&text)).transpose();
        parsed.with_context(|| format!("{} is damaged", path.display()))
    }

    fn write(&self, path: &Path) -> anyhow::Result<()> {
        files::write(path, &format!("{HEADER}{}", toml::to_string(self)?), 0o640)
    }
}

/// The CA and the cluster ID of this machine, if `settings` are those of its root.
pub(crate) fn own_cluster(settings: &Settings) -> Option<(Authority, ClusterId)> {
    let tls = settings.tls.as_deref().filter(|it| it.ends_with(nbd_ca::ROOT))?;
    let progress = Progress::read(&settings.config.with_file_name(FILE)).ok()??;
    let id = progress.cluster_id.filter(|_| !settings.is_other_server)?.parse().ok()?;
    Some((Authority::open(tls.parent()?).ok()?, id))
}
