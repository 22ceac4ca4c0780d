//! Sets the limits of a volume at the shard's leader.

use nbd_model::command::encode_limit_volume_as;
use nbd_model::{FormatLevel, LimitSetter, LimitsChange, Outcome, Rejection, VolumeLimits};
use nbd_rpc::v1;
use nbd_service::ByteSize;
use nbd_store::ShardReader;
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
            return Ok(v1::LimitVolumeReply::default());
        };
        let setter = if request.by_project { LimitSetter::Project } else { LimitSetter::Cluster };
        let level = self.read_as_leader(ShardReader::format_level).await?;
        let setter = (level >= FormatLevel::HEALING).then_some(setter);
        match self.run(encode_limit_volume_as(setter, volume, change, request.now_ms)).await? {
            Outcome::VolumeChanged(info) if request.by_project && change.exceeds(info.ceilings) => {
                Ok(v1::LimitVolumeReply { volume: None, refusal: refusal(info.ceilings) })
            }
            Outcome::VolumeChanged(info) => {
                let VolumeLimits { iops, bandwidth } = info.limits;
                info!(volume = %volume.0, name = %info.name, iops, bandwidth, "set limits");
                Ok(v1::LimitVolumeReply {
                    volume: Some(wire::volume(&info)),
                    refusal: String::new(),
                })
            }
            Outcome::Rejected(Rejection::UnknownVolume) => Err(unknown_volume()),
            other => Err(unexpected(&other)),
        }
    }
}

fn refusal(VolumeLimits { iops, bandwidth }: VolumeLimits) -> String {
    let iops = (iops > 0).then(|| format!("{iops} IOPS"));
    let bandwidth = (bandwidth > 0).then(|| format!("{:#}/s", ByteSize::new(bandwidth)));
    let both = Vec::from_iter(iops.into_iter().chain(bandwidth)).join(" and ");
    format!("the cluster's admin has limited this volume to {both}: ask that admin for more")
}
