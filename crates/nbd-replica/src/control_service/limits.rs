//! Sets the limits of a volume at the shard's leader.

use nbd_model::command::encode_limit_volume;
use nbd_model::{FormatLevel, LimitsChange, Outcome, Rejection, VolumeLimits};
use nbd_rpc::v1;
use tonic::Status;
use tracing::info;

use super::leader::{ControlLeader, unexpected, unknown_volume};
use super::{check, wire};

impl ControlLeader<'_> {
    pub(super) async fn limit_volume(
        &self,
        request: &v1::LimitVolumeRequest,
    ) -> Result<v1::LimitVolumeReply, Status> {
        let change = LimitsChange { iops: request.iops, bandwidth: request.bandwidth };
        change.check().map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.require_level(FormatLevel::GROWTH, "limits").await?;
        let Some(volume) = request.volume.map(check::volume).transpose()? else {
            return Ok(v1::LimitVolumeReply { volume: None });
        };
        match self.run(encode_limit_volume(volume, change, request.now_ms)).await? {
            Outcome::VolumeChanged(info) => {
                let VolumeLimits { iops, bandwidth } = info.limits;
                info!(volume = %volume.0, name = %info.name, iops, bandwidth, "set limits");
                Ok(v1::LimitVolumeReply { volume: Some(wire::volume(&info)) })
            }
            Outcome::Rejected(Rejection::UnknownVolume) => Err(unknown_volume()),
            other => Err(unexpected(&other)),
        }
    }
}
