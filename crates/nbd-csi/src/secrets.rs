//! The keys in the requests of the kubelet. No error and no `Debug` output contains one.

use std::fmt;

use nbd_mount::Keys;
use tonic::{Result, Status};

use crate::parameters::Parameters;
use crate::v1;

/// The entry of a Secret with the present key.
pub(crate) const KEY: &str = "key";

/// The parameters of a storage class that name the Secret for each call.
pub(crate) const STAGE_SECRET: &str = "csi.storage.k8s.io/node-stage-secret-name";
pub(crate) const PUBLISH_SECRET: &str = "csi.storage.k8s.io/node-publish-secret-name";

pub(crate) fn keys(volume: &str, secrets: &Parameters, parameter: &str) -> Result<Keys> {
    Keys::from_entries(|name| secrets.get(name).map(String::as_bytes)).map_err(|why| {
        Status::invalid_argument(format!(
            "volume {volume:?} is encrypted, so the parameter {parameter} of its class must name a \
             Secret with a valid `{KEY}`: {why}"
        ))
    })
}

pub(crate) fn missing_for_publish(volume: &str) -> Status {
    Status::invalid_argument(format!(
        "volume {volume:?} needs its key for a new device: stop all its pods on this machine, and \
         then start them again; a class with the parameter {PUBLISH_SECRET} avoids this"
    ))
}

impl fmt::Debug for v1::NodeStageVolumeRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeStageVolumeRequest")
            .field("volume_id", &self.volume_id)
            .field("staging_target_path", &self.staging_target_path)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for v1::NodePublishVolumeRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodePublishVolumeRequest")
            .field("volume_id", &self.volume_id)
            .field("target_path", &self.target_path)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_request_and_no_error_shows_a_key() {
        let secrets = Parameters::from([(KEY.to_owned(), "sesame".to_owned())]);
        let error = keys("db", &secrets, STAGE_SECRET).unwrap_err();
        let stage = v1::NodeStageVolumeRequest { secrets: secrets.clone(), ..Default::default() };
        let publish = v1::NodePublishVolumeRequest { secrets, ..Default::default() };
        assert!(!format!("{error:?} {stage:?} {publish:?}").contains("sesame"));
    }
}
