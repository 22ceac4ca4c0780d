//! The service `Controller`: lookups, and the calls that change an existing volume.
//!
//! All that a later call must know is in these labels, so any controller can repeat any call.

mod claim;
mod create;
mod delete;
mod groups;
mod snapshots;

use nbd_api::kubernetes::{Handle, SIZE_LABEL, requested_size, size_label};
use nbd_api::{ENCRYPTION_LABEL, Labels, ResizeVolume, Snapshot, UpdateVolume, VolumeDetails};
use nbd_api_client::requests::{self, List};
use nbd_api_client::{Client, SETTING_OPTIONS};
use nbd_model::is_snapshot_name;
use nbd_model::label_names::{ANCESTORS_LABEL, REQUEST_LABEL};
use nbd_mount::Busy;
use tonic::{Code, Result, Status};
use tracing::{info, warn};

use crate::calls::lock;
use crate::request::{Access, Sizes, handle, header_bytes, missing, usable};
use crate::status::of_api;
use crate::v1::controller_service_capability::{Rpc, rpc};
use crate::v1::validate_volume_capabilities_response::Confirmed;
use crate::{parameters, v1};

/// Marks the driver's volumes and snapshots, with the value [`DRIVER`].
const CREATED_BY: &str = nbd_api::kubernetes::CREATED_BY_LABEL;
const DRIVER: &str = "csi";

/// Marks a deleted volume that stays until its last snapshot is deleted, and the snapshots that
/// are kept with it.
const DELETED: &str = nbd_api::DELETED_LABEL;

#[derive(Debug)]
pub(crate) struct Controller {
    api: Client,
    busy: Busy,
    /// The mark of the machines that have the driver, unless all have it.
    topology: Option<v1::Topology>,
}

impl Controller {
    pub(crate) fn new(api: Client, topology: Option<v1::Topology>) -> Self {
        Self { api, busy: Busy::default(), topology }
    }

    pub(crate) fn capabilities(
        &self,
        _: &v1::ControllerGetCapabilitiesRequest,
    ) -> Result<v1::ControllerGetCapabilitiesResponse> {
        let kinds = [
            rpc::Type::CreateDeleteVolume,
            rpc::Type::CreateDeleteSnapshot,
            rpc::Type::ListSnapshots,
            rpc::Type::CloneVolume,
            rpc::Type::ExpandVolume,
            rpc::Type::SingleNodeMultiWriter,
            rpc::Type::ModifyVolume,
        ];
        let wrap = |r#type| v1::ControllerServiceCapability { rpc: Some(Rpc { r#type }) };
        let capabilities = kinds.map(i32::from).map(wrap).into();
        Ok(v1::ControllerGetCapabilitiesResponse { capabilities })
    }

    pub(crate) fn validate(
        &self,
        request: &v1::ValidateVolumeCapabilitiesRequest,
    ) -> Result<v1::ValidateVolumeCapabilitiesResponse> {
        let Handle { volume: name, is_encrypted } = handle("volume_id", &request.volume_id)?;
        let volume_capabilities = request.volume_capabilities.clone();
        volume_capabilities.first().ok_or_else(|| missing("volume_capabilities"))?;
        let size = usable(self.live_volume(name)?.volume.size, is_encrypted);
        let volume_context = request.volume_context.clone();
        let needed =
            Access::size_min(&volume_capabilities, &volume_context, Code::FailedPrecondition);
        let message = match needed {
            Ok(needed) if needed <= size => String::new(),
            Ok(needed) => format!("the volume has {size} bytes, but needs {needed}"),
            Err(status) if status.code() == Code::FailedPrecondition => status.message().to_owned(),
            Err(status) => return Err(status),
        };
        let confirmed =
            message.is_empty().then_some(Confirmed { volume_context, volume_capabilities });
        Ok(v1::ValidateVolumeCapabilitiesResponse { confirmed, message })
    }

    pub(crate) fn expand(
        &self,
        request: &v1::ControllerExpandVolumeRequest,
    ) -> Result<v1::ControllerExpandVolumeResponse> {
        let Handle { volume: name, is_encrypted } = handle("volume_id", &request.volume_id)?;
        let range = request.capacity_range.ok_or_else(|| missing("capacity_range"))?;
        let header = header_bytes(is_encrypted);
        let sizes = Sizes::parse(Some(range))?.after_header(header);
        if let given @ Some(_) = request.volume_capability.as_ref() {
            Access::parse(given, Code::InvalidArgument)?;
        }
        let _lock = lock(&self.busy, name)?;
        let present = self.live_volume(name)?.volume;
        let floor = usable(present.size, is_encrypted);
        let capacity = sizes.at_least(floor, "a volume never shrinks, and its size")?;
        let size = capacity + header;
        self.resize(name, ResizeVolume { size, force: false })?;
        if requested_size(&present.labels, size).is_none() {
            match self.relabel(name, [(SIZE_LABEL, Some(size_label(sizes.required, size)))]) {
                Ok(_) => {}
                Err(status) if status.code() == Code::Unavailable => return Err(status),
                // A volume without room for another label must still grow.
                Err(status) => warn!(volume = name, %status, "cannot record the requested size"),
            }
        }
        info!(volume = name, size, "volume grown");
        // Even a raw device learns its new size only from the node.
        let capacity_bytes = capacity.cast_signed();
        Ok(v1::ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required: true })
    }

    pub(crate) fn modify(
        &self,
        request: &v1::ControllerModifyVolumeRequest,
    ) -> Result<v1::ControllerModifyVolumeResponse> {
        let name = handle("volume_id", &request.volume_id)?.volume;
        parameters::only(&request.mutable_parameters, &SETTING_OPTIONS)?;
        let settings = parameters::settings(&request.mutable_parameters)?;
        let _lock = lock(&self.busy, name)?;
        self.live_volume(name)?;
        self.update(name, &parameters::change(settings))?;
        info!(volume = name, "settings changed");
        Ok(v1::ControllerModifyVolumeResponse {})
    }

    fn update(&self, name: &str, change: &UpdateVolume) -> Result<()> {
        self.api.send(&requests::update_volume(name, change)).map(drop).map_err(of_api)
    }

    fn resize(&self, name: &str, change: ResizeVolume) -> Result<()> {
        self.api.resize(name, &change).map(drop).map_err(of_api)
    }

    /// Also finds a deleted volume that stays for its snapshots.
    fn volume(&self, name: &str) -> Result<Option<VolumeDetails>> {
        self.api.look_up(&requests::volume_details(name)).map_err(of_api)
    }

    fn live_volume(&self, name: &str) -> Result<VolumeDetails> {
        let found = self.volume(name)?.filter(|found| !is_deleted(found));
        found.ok_or_else(|| Status::not_found(format!("there is no volume {name:?}")))
    }

    fn snapshot(&self, id: &str) -> Result<Option<Snapshot>> {
        let Some((volume, name)) = split_id(id) else { return Ok(None) };
        let is_visible = |snapshot: &Snapshot| !delete::is_disowned(snapshot);
        Ok(self.snapshots(&requests::snapshots(Some(volume)).named(name))?.pop().filter(is_visible))
    }

    /// A missing volume has no snapshots.
    fn snapshots(&self, list: &List<Snapshot>) -> Result<Vec<Snapshot>> {
        match self.api.list(list.url()) {
            Err(error) if error.is_not_found() => Ok(Vec::new()),
            listed => listed.map_err(of_api),
        }
    }
}

fn has_encryption(labels: &Labels) -> bool {
    labels.contains_key(ENCRYPTION_LABEL)
}

fn is_deleted(found: &VolumeDetails) -> bool {
    found.volume.labels.contains_key(DELETED)
}

/// The volume and the name of a snapshot. `None` if no snapshot can have this id.
fn split_id(id: &str) -> Option<(&str, &str)> {
    id.rsplit_once('@').filter(|(volume, name)| !volume.is_empty() && is_snapshot_name(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_a_snapshot_is_split_at_its_last_at_sign() {
        assert_eq!(split_id("team/a@b@monday"), Some(("team/a@b", "monday")));
        for id in ["", "db", "db@", "@monday", "db@a/b"] {
            assert_eq!(split_id(id), None, "{id}");
        }
    }
}
