//! The service `Node`. Staging attaches and mounts a volume, and publishing gives it to a workload.
//!
//! The driver needs no attacher in Kubernetes, because the cluster admits only one writer.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use nbd_api::device::machine_mark;
use nbd_api::kubernetes::Handle;
use nbd_attach::State;
use nbd_mount::mounts::{self, Mount};
use nbd_mount::{Busy, Error, Keys, MountOptions, Mounter};
use parking_lot::Mutex;
use tonic::{Code, Result, Status};
use tracing::warn;

use crate::calls::lock;
use crate::limits::{FIRST_REFUSAL_AFTER, REFUSAL_MEMORY};
use crate::parameters::{self, ENCRYPTED, Parameters};
use crate::request::{Access, Sizes, handle, required, usable};
use crate::secrets::{self, PUBLISH_SECRET, STAGE_SECRET};
use crate::status::of_mount;
use crate::v1::node_service_capability::{Rpc, rpc};
use crate::v1::volume_usage::Unit;
use crate::v1::{self, VolumeCondition, VolumeUsage};

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: String,
    pub(crate) mounter: Mounter,
    retry_for: Duration,
    topology: Option<v1::Topology>,
    busy: Busy,
    /// The mount points without a working device that are being measured.
    measuring: Busy,
    /// When the cluster last refused each volume.
    refused_at: Mutex<BTreeMap<String, Instant>>,
    /// The keys of the staged volumes, for classes that name no Secret for publishing.
    staged_keys: Mutex<BTreeMap<String, Keys>>,
}

impl Node {
    pub(crate) fn new(
        id: String,
        mounter: Mounter,
        retry_for: Duration,
        topology: Option<v1::Topology>,
    ) -> Self {
        let mounter = mounter.with_mark(machine_mark(&id));
        let (busy, measuring) = (Busy::default(), Busy::default());
        Self {
            id,
            mounter,
            retry_for,
            topology,
            busy,
            measuring,
            refused_at: Mutex::default(),
            staged_keys: Mutex::default(),
        }
    }

    pub(crate) fn capabilities(
        &self,
        _: &v1::NodeGetCapabilitiesRequest,
    ) -> Result<v1::NodeGetCapabilitiesResponse> {
        let kinds = [
            rpc::Type::StageUnstageVolume,
            rpc::Type::GetVolumeStats,
            rpc::Type::ExpandVolume,
            rpc::Type::VolumeCondition,
            rpc::Type::SingleNodeMultiWriter,
        ];
        let wrap = |r#type| v1::NodeServiceCapability { rpc: Some(Rpc { r#type }) };
        Ok(v1::NodeGetCapabilitiesResponse { capabilities: kinds.map(i32::from).map(wrap).into() })
    }

    pub(crate) fn info(&self, _: &v1::NodeGetInfoRequest) -> Result<v1::NodeGetInfoResponse> {
        Ok(v1::NodeGetInfoResponse {
            node_id: self.id.clone(),
            accessible_topology: self.topology.clone(),
        })
    }

    pub(crate) fn stage(
        &self,
        request: &v1::NodeStageVolumeRequest,
    ) -> Result<v1::NodeStageVolumeResponse> {
        let Handle { volume, is_encrypted } = handle("volume_id", &request.volume_id)?;
        let path = absolute("staging_target_path", &request.staging_target_path)?;
        let access = Access::parse(request.volume_capability.as_ref(), Code::FailedPrecondition)?;
        access.check_context(&request.volume_context, Code::FailedPrecondition)?;
        let keys = if is_encrypted {
            Some(secrets::keys(volume, &request.secrets, STAGE_SECRET)?)
        } else {
            check_plain(volume, &request.volume_context)?;
            if request.secrets.contains_key(secrets::KEY) {
                warn!(volume, "the claim has a key, but is not encrypted");
            }
            None
        };
        let _lock = lock(&self.busy, volume)?;
        self.prepare(volume, path, &access, keys.as_ref())
            .map_err(|error| self.explain(volume, error))?;
        self.staged_keys.lock().extend(keys.map(|keys| (volume.to_owned(), keys)));
        Ok(v1::NodeStageVolumeResponse {})
    }

    /// Reports the first refusal early. Repeated calls wait, so the kubelet's pauses stay short.
    fn prepare(
        &self,
        volume: &str,
        path: &Path,
        access: &Access<'_>,
        keys: Option<&Keys>,
    ) -> Result<(), Error> {
        self.refused_at.lock().retain(|_, time| time.elapsed() < REFUSAL_MEMORY);
        let is_repeated = self.refused_at.lock().remove(volume).is_some();
        let waits_on =
            |error: &Error| error.is_temporary() && (is_repeated || error.refusal().is_none());
        let started_at = Instant::now();
        let mut result =
            self.attach(volume, path, access, keys, self.retry_for.min(FIRST_REFUSAL_AFTER));
        if result.as_ref().is_err_and(waits_on)
            && let Some(rest) = self.retry_for.checked_sub(started_at.elapsed())
        {
            result = self.attach(volume, path, access, keys, rest);
        }
        if result.as_ref().is_err_and(|error| error.refusal().is_some()) {
            self.refused_at.lock().insert(volume.to_owned(), Instant::now());
        }
        result
    }

    /// Says what to do if the old pod of a failed volume keeps a new one from starting.
    fn explain(&self, volume: &str, error: Error) -> Status {
        if let Error::StillMounted(point) = &error
            && let Ok(Some((mount, attached))) = self.mounter.mounted_at(volume, point)
            && let Some(reason) = attached.failure(Some(&mount))
        {
            return Status::failed_precondition(format!(
                "volume {volume:?} has failed: delete its old pods on this machine, so that it can \
                 be mounted again; {error}; the cause was: {reason}"
            ));
        }
        of_mount(volume)(error)
    }

    fn attach(
        &self,
        volume: &str,
        path: &Path,
        access: &Access<'_>,
        keys: Option<&Keys>,
        retry_for: Duration,
    ) -> Result<(), Error> {
        let read_only = access.read_only;
        if let Some(file_system) = access.file_system {
            let flags = access.mount_flags.to_vec();
            let options = MountOptions { file_system, read_only, flags, retry_for };
            return self.mounter.mount_with_keys(volume, path, &options, keys);
        }
        if let Some(mount) = mounts::at(path)? {
            return Err(Error::Occupied(mount.point));
        }
        match keys {
            Some(keys) if access.is_migratable => {
                self.mounter.attach_encrypted_migratable(volume, keys, retry_for)
            }
            Some(keys) => self.mounter.attach_encrypted(volume, read_only, keys, retry_for),
            None if access.is_migratable => self.mounter.attach_migratable(volume, retry_for),
            None => self.mounter.attach(volume, read_only, retry_for).map(drop),
        }
    }

    pub(crate) fn unstage(
        &self,
        request: &v1::NodeUnstageVolumeRequest,
    ) -> Result<v1::NodeUnstageVolumeResponse> {
        let volume = handle("volume_id", &request.volume_id)?.volume;
        let path = absolute("staging_target_path", &request.staging_target_path)?;
        let _lock = lock(&self.busy, volume)?;
        self.mounter.unmount(volume, path).map_err(of_mount(volume))?;
        self.staged_keys.lock().remove(volume);
        Ok(v1::NodeUnstageVolumeResponse {})
    }

    pub(crate) fn publish(
        &self,
        request: &v1::NodePublishVolumeRequest,
    ) -> Result<v1::NodePublishVolumeResponse> {
        let Handle { volume, is_encrypted } = handle("volume_id", &request.volume_id)?;
        let target = absolute("target_path", &request.target_path)?;
        let access = Access::parse(request.volume_capability.as_ref(), Code::FailedPrecondition)?;
        access.check_context(&request.volume_context, Code::FailedPrecondition)?;
        let staging = absolute("staging_target_path", &request.staging_target_path)
            .map_err(|status| Status::failed_precondition(status.message()))?;
        let _lock = lock(&self.busy, volume)?;
        let keys = if !is_encrypted {
            check_plain(volume, &request.volume_context)?;
            None
        } else if request.secrets.is_empty() {
            self.staged_keys.lock().get(volume).cloned()
        } else {
            Some(secrets::keys(volume, &request.secrets, PUBLISH_SECRET)?)
        };
        let keys = keys.as_ref();
        if !access.is_shared {
            self.check_alone(volume, staging, target)
                .map_err(|error| self.explain(volume, error))?;
        }
        let read_only = request.readonly || access.read_only;
        let migrates = access.is_migratable && !read_only;
        let bind = || match access.file_system {
            Some(_) if is_encrypted => {
                self.mounter.bind_encrypted(volume, staging, target, read_only)
            }
            None if is_encrypted && migrates => {
                self.mounter.bind_encrypted_migratable(volume, target, keys, self.retry_for)
            }
            None if is_encrypted => {
                self.mounter.bind_encrypted_device(volume, target, read_only, keys)
            }
            Some(_) => self.mounter.bind(volume, staging, target, read_only),
            None if migrates => self.mounter.bind_migratable(volume, target, self.retry_for),
            None => self.mounter.bind_device(volume, target, read_only),
        };
        let published = match bind() {
            // The kubelet does not stage again if a pod's successor arrives before the pod is gone.
            Err(Error::Failed(_) | Error::NotMounted(_) | Error::NotAttached) => {
                // Without keys, an empty volume would get a plain file system.
                if is_encrypted && keys.is_none() {
                    return Err(secrets::missing_for_publish(volume));
                }
                self.prepare(volume, staging, &access, keys).and_then(|()| bind())
            }
            Err(Error::NoKey) if is_encrypted => return Err(secrets::missing_for_publish(volume)),
            bound => bound,
        };
        published.map_err(|error| self.explain(volume, error))?;
        Ok(v1::NodePublishVolumeResponse {})
    }

    /// Refuses a new target if the volume is published at another one.
    fn check_alone(&self, volume: &str, staging: &Path, target: &Path) -> Result<(), Error> {
        if mounts::at(target)?.is_some() {
            return Ok(());
        }
        // What an interrupted call has left is no other target.
        self.mounter.unbind(volume, target)?;
        // Propagation can show the staged mount below several directories.
        let is_target = |it: &Mount| it.is_raw() || it.point.file_name() != staging.file_name();
        let other = self.mounter.mounts_of(volume)?.into_iter().find(is_target);
        other.map_or(Ok(()), |mount| Err(Error::StillMounted(mount.point)))
    }

    pub(crate) fn unpublish(
        &self,
        request: &v1::NodeUnpublishVolumeRequest,
    ) -> Result<v1::NodeUnpublishVolumeResponse> {
        let volume = handle("volume_id", &request.volume_id)?.volume;
        let target = absolute("target_path", &request.target_path)?;
        let _lock = lock(&self.busy, volume)?;
        self.mounter.unbind(volume, target).map_err(of_mount(volume))?;
        Ok(v1::NodeUnpublishVolumeResponse {})
    }

    /// Takes no lock, so that the condition is known while another call waits for the cluster.
    pub(crate) fn stats(
        &self,
        request: &v1::NodeGetVolumeStatsRequest,
    ) -> Result<v1::NodeGetVolumeStatsResponse> {
        let Handle { volume, is_encrypted } = handle("volume_id", &request.volume_id)?;
        let path = required("volume_path", &request.volume_path)?;
        let (mount, attached) = match self.mounter.mounted_at(volume, path.as_ref()) {
            Ok(None) | Err(Error::Occupied(_)) => return Err(not_at(volume, path)),
            Ok(Some(found)) => found,
            Err(error) => return Err(of_mount(volume)(error)),
        };
        let failed = attached.failure(Some(&mount)).map(|reason| State::Failed { reason });
        let size = usable(attached.size, is_encrypted);
        let condition = condition(failed.unwrap_or(attached.state));
        let usage = if mount.is_raw() {
            vec![usage(Unit::Bytes, [size, 0, size])]
        } else if condition.abnormal {
            // The numbers are in memory, but some versions of XFS first wait for pending I/O. So
            // only one thread asks. Missing numbers do less harm than wrong ones.
            let alone = self.measuring.try_lock(path);
            alone.and_then(|_alone| measure(path).ok()).unwrap_or_default()
        } else {
            measure(path)?
        };
        Ok(v1::NodeGetVolumeStatsResponse { usage, volume_condition: Some(condition) })
    }

    pub(crate) fn expand(
        &self,
        request: &v1::NodeExpandVolumeRequest,
    ) -> Result<v1::NodeExpandVolumeResponse> {
        let Handle { volume, is_encrypted } = handle("volume_id", &request.volume_id)?;
        let path = required("volume_path", &request.volume_path)?;
        let Sizes { required, .. } = Sizes::parse(request.capacity_range)?;
        if let given @ Some(_) = request.volume_capability.as_ref() {
            Access::parse(given, Code::InvalidArgument)?;
        }
        let _lock = lock(&self.busy, volume)?;
        match self.mounter.grow(volume).map(|size| usable(size, is_encrypted)) {
            Err(Error::NotAttached) => Err(not_at(volume, path)),
            Err(error) => Err(of_mount(volume)(error)),
            Ok(size) if size < required => Err(Status::out_of_range(format!(
                "volume {volume:?} has {size} bytes, not {required}: the controller must grow it"
            ))),
            Ok(size) => Ok(v1::NodeExpandVolumeResponse { capacity_bytes: size.cast_signed() }),
        }
    }
}

/// The author of a PersistentVolume may expect that an attribute turns encryption on.
fn check_plain(volume: &str, context: &Parameters) -> Result<()> {
    if !parameters::is_true(context, ENCRYPTED)? {
        return Ok(());
    }
    let handle = Handle { volume, is_encrypted: true };
    Err(Status::invalid_argument(format!(
        "the attribute {ENCRYPTED} does not encrypt a volume: use the volumeHandle {handle}"
    )))
}

fn absolute<'a>(field: &str, text: &'a str) -> Result<&'a Path> {
    let path = Some(Path::new(required(field, text)?)).filter(|path| path.is_absolute());
    path.ok_or_else(|| Status::invalid_argument(format!("{field} {text:?} is not absolute")))
}

fn not_at(volume: &str, path: &str) -> Status {
    Status::not_found(format!("volume {volume:?} is not mounted at {path}"))
}

fn measure(path: &str) -> Result<Vec<VolumeUsage>> {
    let failed = |error| Status::internal(format!("cannot measure {path}: {error}"));
    let found = rustix::fs::statvfs(path).map_err(failed)?;
    let blocks = [found.f_blocks, found.f_bavail, found.f_bfree];
    Ok(vec![
        usage(Unit::Bytes, blocks.map(|count| count.saturating_mul(found.f_frsize))),
        usage(Unit::Inodes, [found.f_files, found.f_ffree, found.f_ffree]),
    ])
}

fn usage(unit: Unit, [total, available, free]: [u64; 3]) -> VolumeUsage {
    let counts = [total, available, total.saturating_sub(free)];
    let [total, available, used] = counts.map(u64::cast_signed);
    VolumeUsage { available, total, used, unit: unit.into() }
}

fn condition(state: State) -> VolumeCondition {
    let is_taken_over = state.is_taken_over();
    let abnormal = !is_taken_over && !matches!(state, State::Connected { .. });
    let message = match state {
        State::Connected { server } => format!("connected to {server}"),
        State::Reconnecting { last_error: Some(error) } => format!("requests wait: {error}"),
        State::Reconnecting { last_error: None } => "requests wait for a connection".to_owned(),
        State::Failed { reason } if is_taken_over => reason,
        State::Failed { reason } => format!("requests fail until the pods are replaced: {reason}"),
        State::Unmanaged => "nothing reconnects the device".to_owned(),
    };
    VolumeCondition { abnormal, message }
}
