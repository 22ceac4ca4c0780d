//! A driver process, its cluster, and the calls that the sidecars would make.

use std::collections::HashMap;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nbd_csi::v1::volume_capability::access_mode::Mode;
use nbd_csi::v1::volume_capability::{AccessMode, AccessType, MountVolume};
use nbd_csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use nbd_csi::v1::{self, CreateVolumeRequest};
use nbd_testkit::{Cluster, ServerProcess, nbdctl, wait_until};
use prost::Message;
use serde_json::Value;
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Result};
use tonic_prost::ProstCodec;

pub(super) const MIB: i64 = 1 << 20;

/// Two shards, each on one node.
pub(super) struct Site {
    pub(super) control: ServerProcess,
    pub(super) balancer: ServerProcess,
    pub(super) cluster: Cluster,
}

pub(super) struct Driver {
    pub(super) process: Child,
    socket: PathBuf,
}

impl Site {
    pub(super) fn start() -> Self {
        let cluster = Cluster::builder().shards(&[&["a"], &["b"]]).start();
        let control = cluster.control();
        wait_until("the format level of limits", || {
            control.get("/api/v1/cluster/upgrade").json()["level"].as_u64() >= Some(6)
        });
        Self { control, balancer: cluster.balancer(), cluster }
    }

    pub(super) fn driver(&self) -> Driver {
        self.driver_at(self.control.http_address().1)
    }

    pub(super) fn driver_at(&self, api_port: u16) -> Driver {
        self.driver_with(api_port, &[])
    }

    pub(super) fn driver_with(&self, api_port: u16, flags: &[&str]) -> Driver {
        self.driver_from(nbdctl().stderr(Stdio::inherit()), api_port, flags)
    }

    /// No device manager runs, so this driver never touches a device of the host.
    pub(super) fn driver_from(
        &self,
        command: &mut Command,
        api_port: u16,
        flags: &[&str],
    ) -> Driver {
        let [socket, state] = ["csi.sock", "devices"].map(|it| self.cluster.directory().join(it));
        command.args(["service", "nbd-csi", "--controller", "--node-id=a", "--retry-for=0s"]);
        command.arg(format!("--server=127.0.0.1:{api_port}")).args(flags);
        command.arg(format!("--nbd=127.0.0.1:{}", self.balancer.nbd_address().1));
        command.arg("--endpoint").arg(&socket).arg("--state-dir").arg(state);
        let driver = Driver { process: command.spawn().unwrap(), socket };
        wait_until("the driver", || UnixStream::connect(&driver.socket).is_ok());
        driver
    }

    pub(super) fn volume(&self, name: &str) -> Value {
        self.control.get(&format!("/api/v1/volumes/{}", name.replace('/', "%2F"))).json()
    }

    /// The names of all `volumes` or `snapshots`.
    pub(super) fn names(&self, list: &str) -> Vec<String> {
        let page = self.control.get(&format!("/api/v1/{list}?limit=1000")).json();
        assert!(page["missing_shards"].as_array().is_none_or(Vec::is_empty), "{page}");
        let items = page["items"].as_array().unwrap();
        items.iter().map(|item| item["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Replaces the first byte of a volume, and returns the old one.
    pub(super) fn swap_byte(&self, name: &str, byte: u8) -> u8 {
        let mut client = self.balancer.connect(name).unwrap();
        let old = client.read(0, 1).unwrap()[0];
        client.write(0, &[byte]).unwrap();
        client.disconnect().unwrap();
        wait_until("the end of the session", || self.volume(name)["sessions"] == 0);
        old
    }
}

impl Driver {
    /// `method` is `Service/Call`. The reply type `()` ignores all fields.
    pub(super) fn call<R>(&self, method: &str, request: impl Message + 'static) -> Result<R>
    where
        R: Message + Default + 'static,
    {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let endpoint = Endpoint::from_shared(format!("unix://{}", self.socket.display())).unwrap();
        runtime.block_on(async {
            let mut client = Grpc::new(endpoint.connect().await.unwrap());
            client.ready().await.unwrap();
            let path = format!("/csi.v1.{method}").parse().unwrap();
            Ok(client.unary(Request::new(request), path, ProstCodec::default()).await?.into_inner())
        })
    }

    pub(super) fn create(&self, request: &CreateVolumeRequest) -> Result<v1::Volume> {
        let reply = self.call("Controller/CreateVolume", request.clone());
        reply.map(|reply: v1::CreateVolumeResponse| reply.volume.unwrap())
    }

    pub(super) fn delete(&self, id: &str) -> Result<()> {
        self.call("Controller/DeleteVolume", v1::DeleteVolumeRequest { volume_id: id.into() })
    }

    pub(super) fn expand(&self, id: &str, required_bytes: i64) -> Result<i64> {
        let request = v1::ControllerExpandVolumeRequest {
            volume_id: id.into(),
            capacity_range: Some(v1::CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capability: None,
        };
        let reply = self.call("Controller/ControllerExpandVolume", request);
        reply.map(|reply: v1::ControllerExpandVolumeResponse| reply.capacity_bytes)
    }

    pub(super) fn modify(&self, id: &str, changes: &[(&str, &str)]) -> Result<()> {
        let (volume_id, mutable_parameters) = (id.into(), map(changes));
        let request = v1::ControllerModifyVolumeRequest { volume_id, mutable_parameters };
        self.call("Controller/ControllerModifyVolume", request)
    }

    pub(super) fn snapshot(&self, volume: &str, name: &str) -> Result<String> {
        let (source_volume_id, name) = (volume.into(), name.into());
        let request = v1::CreateSnapshotRequest { source_volume_id, name, parameters: map(&[]) };
        let reply = self.call("Controller/CreateSnapshot", request);
        reply.map(|reply: v1::CreateSnapshotResponse| reply.snapshot.unwrap().snapshot_id)
    }

    pub(super) fn delete_snapshot(&self, id: &str) -> Result<()> {
        self.call("Controller/DeleteSnapshot", v1::DeleteSnapshotRequest { snapshot_id: id.into() })
    }

    /// The ids of one page, and the token of the next one.
    pub(super) fn list(&self, request: v1::ListSnapshotsRequest) -> Result<(Vec<String>, String)> {
        let reply: v1::ListSnapshotsResponse = self.call("Controller/ListSnapshots", request)?;
        let ids = reply.entries.into_iter().map(|entry| entry.snapshot.unwrap().snapshot_id);
        Ok((ids.collect(), reply.next_token))
    }

    pub(super) fn stage(&self, id: &str, mode: Mode) -> Result<()> {
        self.stage_with(id, mode, &[])
    }

    pub(super) fn stage_with(&self, id: &str, mode: Mode, secrets: &[(&str, &str)]) -> Result<()> {
        let request = v1::NodeStageVolumeRequest {
            volume_id: id.into(),
            staging_target_path: self.socket.with_extension("stage").display().to_string(),
            volume_capability: Some(capability("", mode)),
            volume_context: map(&[]),
            secrets: map(secrets),
        };
        self.call("Node/NodeStageVolume", request)
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(super) fn map(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
}

pub(super) fn capability(fs_type: &str, mode: Mode) -> v1::VolumeCapability {
    let mount = MountVolume { fs_type: fs_type.into(), mount_flags: Vec::new() };
    let access_mode = Some(AccessMode { mode: mode.into() });
    v1::VolumeCapability { access_mode, access_type: Some(AccessType::Mount(mount)) }
}

pub(super) fn claim(name: &str, required_bytes: i64) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: Some(v1::CapacityRange { required_bytes, limit_bytes: 0 }),
        volume_capabilities: vec![capability("", Mode::SingleNodeMultiWriter)],
        ..Default::default()
    }
}

pub(super) fn clone_of(source: &str, claim: CreateVolumeRequest) -> CreateVolumeRequest {
    let r#type = Some(if source.trim_end_matches("@luks").contains('@') {
        Type::Snapshot(SnapshotSource { snapshot_id: source.into() })
    } else {
        Type::Volume(VolumeSource { volume_id: source.into() })
    });
    CreateVolumeRequest { volume_content_source: Some(v1::VolumeContentSource { r#type }), ..claim }
}

#[track_caller]
pub(super) fn assert_refused<T: std::fmt::Debug>(result: Result<T>, code: Code, cause: &str) {
    let status = result.unwrap_err();
    assert!(status.code() == code && status.message().contains(cause), "{status:?}");
}
