//! What the CSI driver of a machine reports about its block devices, at `/devices`.

use serde::{Deserialize, Serialize};

/// The block devices of one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Devices {
    /// The name of the machine in Kubernetes.
    pub machine: String,
    /// A volume that migrates can have several devices.
    pub devices: Vec<DeviceReport>,
}

/// One block device. The report needs no token, so it leaves out the writer ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceReport {
    /// The name of the volume.
    pub volume: String,
    /// The path of the device, such as `/dev/nbd128`.
    pub device: String,
    /// Whether I/O works.
    pub state: DeviceState,
    /// Why the device is not connected.
    pub reason: Option<String>,
    /// The UIDs of the pods to which the device is published.
    pub pods: Vec<String>,
}

/// Whether the I/O of a device works.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceState {
    /// I/O works.
    Connected,
    /// I/O waits for a new connection.
    Reconnecting,
    /// I/O fails until the volume is attached again.
    Failed,
    /// The volume has migrated to another writer. I/O fails, as intended.
    TakenOver,
    /// No process would replace a lost connection.
    Unmanaged,
    /// A state of a later release.
    #[serde(other)]
    Unknown,
}

impl DeviceState {
    /// The name of the state in JSON and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Reconnecting => "reconnecting",
            Self::Failed => "failed",
            Self::TakenOver => "taken_over",
            Self::Unmanaged => "unmanaged",
            Self::Unknown => "unknown",
        }
    }
}

/// The 12 hex digits with which the CSI driver on the machine `node_id` begins its writer IDs.
///
/// The hash is the lower 48 bits of FNV-1a. It must never change: devices outlive upgrades.
pub fn machine_mark(node_id: &str) -> String {
    let hash = node_id.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{:012x}", hash & 0xffff_ffff_ffff)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_marks_never_change() {
        assert_eq!(machine_mark("a"), "dc4c8601ec8c");
        assert_eq!(machine_mark("foobar"), "4171f73967e8");
    }
}
