//! Serves the states of this machine's devices at `/devices` and `/metrics`.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router, extract};
use nbd_api::device::{DeviceReport, DeviceState, Devices};
use nbd_attach::State;
use nbd_mount::mounts::{self, Mount};
use nbd_mount::{Attached, Error};
use nbd_service::http::serve_http;
use nbd_service::tasks::spawn_on_pool;
use nbd_service::{HostPort, Shutdown, listen};
use tokio::sync::Mutex;
use tracing::warn;

use crate::limits::LISTEN_RETRY_DELAY;
use crate::node::Node;

/// Requests take turns, so that they leave the threads of the pool to the CSI calls.
type Shared = Arc<Mutex<Arc<Node>>>;

/// Another program of the machine may have the port. That must not stop the mounts.
pub(crate) fn start(address: HostPort, node: Arc<Node>, shutdown: &Shutdown) {
    let router = Router::new()
        .route("/devices", get(devices))
        .route("/metrics", get(metrics))
        .with_state(Arc::new(Mutex::new(node)));
    let stop = shutdown.token();
    shutdown.spawn(async move {
        let listener = loop {
            match listen::bind("HTTP", &address, "with --http").await {
                Ok(listener) => break listener,
                Err(error) => warn!(%error, "the states of the devices are not served"),
            }
            tokio::time::sleep(LISTEN_RETRY_DELAY).await;
        };
        serve_http(listener.socket, router, None, stop).await;
    });
}

async fn devices(extract::State(node): extract::State<Shared>) -> Response {
    read(node).await.map(Json).into_response()
}

async fn metrics(extract::State(node): extract::State<Shared>) -> Response {
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    read(node).await.map(|found| (kind, metrics_text(&found.devices))).into_response()
}

async fn read(node: Shared) -> Result<Devices, (StatusCode, String)> {
    let node = node.lock_owned().await;
    match spawn_on_pool(Box::new(move || list(&node))).await {
        Ok(found) => found.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())),
        Err(_) => Err((StatusCode::SERVICE_UNAVAILABLE, "the driver is stopping".to_owned())),
    }
}

fn list(node: &Node) -> Result<Devices, Error> {
    // The mounts come first. Otherwise a new pod could appear with the failure of an old device.
    let table = mounts::all()?;
    let devices = node.mounter.all_devices()?.iter().map(|it| report(it, &table)).collect();
    Ok(Devices { machine: node.id.clone(), devices })
}

fn report(attached: &Attached, table: &[Mount]) -> DeviceReport {
    let own = || table.iter().filter(|mount| mount.device() == Some(attached.device));
    // The kubelet's mount of a `subPath` can be writable although its file system never was.
    let of_driver = own().filter(|mount| !mount.point.iter().any(|it| it == "volume-subpaths"));
    // Only a writable mount shows that ext4 has stopped.
    let failure = attached.failure(of_driver.min_by_key(|mount| mount.is_read_only()));
    let (state, reason) = match &attached.state {
        state if state.is_taken_over() => (DeviceState::TakenOver, failure),
        State::Connected { .. } if failure.is_none() => (DeviceState::Connected, None),
        State::Reconnecting { last_error } if failure.is_none() => {
            (DeviceState::Reconnecting, last_error.clone())
        }
        State::Unmanaged => (DeviceState::Unmanaged, None),
        _ => (DeviceState::Failed, failure),
    };
    let pods: BTreeSet<_> = own().filter_map(|mount| pod_of(&mount.point)).collect();
    DeviceReport {
        volume: attached.volume().to_owned(),
        device: attached.device.to_string(),
        state,
        reason,
        pods: pods.into_iter().map(str::to_owned).collect(),
    }
}

/// The UID of the pod for which the kubelet publishes a volume at `point`.
fn pod_of(point: &Path) -> Option<&str> {
    let parts: Vec<_> = point.to_str()?.split('/').collect();
    match parts[..] {
        [.., "pods", pod, "volumes", "kubernetes.io~csi", _, "mount"]
        | [.., "volumeDevices", "publish", _, pod] => Some(pod),
        _ => None,
    }
}

/// A recorder would keep the series of a detached device, and with it the alert.
fn metrics_text(devices: &[DeviceReport]) -> String {
    let mut text = "# HELP nbd_device_state 1 for the present state of each block device.\n\
                    # TYPE nbd_device_state gauge\n"
        .to_owned();
    for DeviceReport { volume, device, state, .. } in devices {
        let volume = volume.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let labels = format!(r#"volume="{volume}",device="{device}",state="{}""#, state.as_str());
        text += &format!("nbd_device_state{{{labels}}} 1\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_published_volume_names_a_pod() {
        for (path, pod) in [
            ("/pods/k/pods/uid/volumes/kubernetes.io~csi/pods/mount", Some("uid")),
            ("/k/plugins/kubernetes.io/csi/volumeDevices/publish/pv/uid", Some("uid")),
            ("/pods/k/plugins/kubernetes.io/csi/cinderblock.csi/12ab/globalmount", None),
        ] {
            assert_eq!(pod_of(Path::new(path)), pod, "{path}");
        }
    }

    #[test]
    fn the_name_of_a_volume_stays_within_its_label() {
        let text = metrics_text(&[DeviceReport {
            volume: "a\"\\\n".to_owned(),
            device: "/dev/nbd1".to_owned(),
            state: DeviceState::Failed,
            reason: None,
            pods: Vec::new(),
        }]);
        let line = r#"nbd_device_state{volume="a\"\\\n",device="/dev/nbd1",state="failed"} 1"#;
        assert_eq!(text.lines().last(), Some(line));
    }
}
