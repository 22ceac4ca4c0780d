//! Snapshots, clones and rollbacks through the control API.

use serde_json::{Value, json};

use crate::cluster::{Cluster, wait_for};
use crate::server::ServerProcess;

/// The format level that has snapshots.
const LEVEL: u64 = 4;

/// The format level that has snapshot groups.
const GROUPS_LEVEL: u64 = 7;

/// A control API of its own for one cluster. Names must be URL-safe.
///
/// Each call panics if the control API refuses it.
#[derive(Debug)]
pub struct Snapshots {
    control: ServerProcess,
}

impl Snapshots {
    /// Starts a control API, and waits until all shards have the format level of snapshots.
    ///
    /// # Panics
    /// As [`Cluster::control`], or on timeout.
    #[must_use]
    pub fn of(cluster: &Cluster) -> Self {
        let api = Self { control: cluster.control() };
        api.wait_for_level(LEVEL);
        api
    }

    /// Waits until all shards have the format level of snapshot groups.
    pub fn wait_for_groups(&self) {
        self.wait_for_level(GROUPS_LEVEL);
    }

    fn wait_for_level(&self, level: u64) {
        wait_for(&format!("format level {level}"), || {
            let levels = self.control.get("/api/v1/cluster/upgrade").json();
            let has_level = |shard: &Value| shard["level"].as_u64() >= Some(level);
            let is_ready = levels["shards"].as_array().is_some_and(|all| all.iter().all(has_level));
            if is_ready { Ok(()) } else { Err(levels.to_string()) }
        });
    }

    pub const fn control(&self) -> &ServerProcess {
        &self.control
    }

    /// Gets a path below `/api/v1`.
    #[track_caller]
    pub fn get(&self, path: &str) -> Value {
        self.call("GET", path, &Value::Null)
    }

    /// Creates an empty volume.
    #[track_caller]
    pub fn create_volume(&self, name: &str, size: u64) {
        self.call("POST", "/volumes", &json!({"name": name, "size": size}));
    }

    /// Grows a volume, or takes one step of a shrink. Returns the size afterwards.
    #[track_caller]
    pub fn resize_partly(&self, volume: &str, size: u64) -> u64 {
        let path = format!("/volumes/{volume}/resize?partial=true");
        let resized = self.call("POST", &path, &json!({"size": size, "force": true}));
        resized["size"].as_u64().expect("a volume has a size")
    }

    /// Sets both limits of a volume. 0 means no limit.
    #[track_caller]
    pub fn limit(&self, volume: &str, iops: u64, bandwidth: u64) {
        let limits = json!({"iops_limit": iops, "bandwidth_limit": bandwidth});
        self.call("PATCH", &format!("/volumes/{volume}"), &limits);
    }

    /// Takes a snapshot, and returns its id.
    #[track_caller]
    pub fn create(&self, volume: &str, name: &str) -> String {
        let taken =
            self.call("POST", &format!("/volumes/{volume}/snapshots"), &json!({"name": name}));
        taken["id"].as_str().expect("a snapshot has an id").to_owned()
    }

    /// Deletes a snapshot, and disconnects its clients.
    #[track_caller]
    pub fn delete(&self, id: &str) {
        self.call("DELETE", &format!("/snapshots/{id}?force=true"), &Value::Null);
    }

    /// Takes snapshots of several volumes at one instant, and returns the id of their group.
    #[track_caller]
    pub fn create_group(&self, volumes: &[String], name: &str) -> String {
        let request = json!({"name": name, "volumes": volumes});
        let group = self.call("POST", "/snapshot-groups", &request);
        group["id"].as_str().expect("a group has an id").to_owned()
    }

    /// Deletes the snapshots of a group, and disconnects their clients.
    #[track_caller]
    pub fn delete_group(&self, id: &str) {
        self.call("DELETE", &format!("/snapshot-groups/{id}?force=true"), &Value::Null);
    }

    /// Creates the volume `name` from `source`, which is `VOLUME@SNAPSHOT` or a volume.
    #[track_caller]
    pub fn clone_volume(&self, source: &str, name: &str) {
        self.call("POST", "/volumes", &json!({"name": name, "source": source}));
    }

    /// Rolls a volume back, and disconnects its clients.
    #[track_caller]
    pub fn roll_back(&self, volume: &str, snapshot: &str) {
        let request = json!({"snapshot": snapshot, "force": true});
        self.call("POST", &format!("/volumes/{volume}/rollback"), &request);
    }

    /// Deletes a volume with its snapshots, and disconnects its clients.
    #[track_caller]
    pub fn delete_volume(&self, volume: &str) {
        let path = format!("/volumes/{volume}?force=true&with_snapshots=true");
        self.call("DELETE", &path, &Value::Null);
    }

    /// Flattens a volume, and waits until it has no parent.
    #[track_caller]
    pub fn flatten(&self, volume: &str) {
        self.call("POST", &format!("/volumes/{volume}/flatten"), &json!({}));
        wait_for("the end of the flatten", || {
            let volume = self.get(&format!("/volumes/{volume}"));
            if volume["parent"].is_null() { Ok(()) } else { Err(volume.to_string()) }
        });
    }

    #[track_caller]
    fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = self.control.send(method, &format!("/api/v1{path}"), &[], &body);
        let status = response.status;
        assert!((200..300).contains(&status), "{method} {path}: {status} {}", response.body);
        if response.body.is_empty() { Value::Null } else { response.json() }
    }
}
