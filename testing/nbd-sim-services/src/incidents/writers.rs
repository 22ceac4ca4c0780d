//! Incidents around the machines of single writers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use nbd_attach::{Target, WriterFile, WriterId};
use nbd_client::{Address, ConnectError, Connection, Options};
use nbd_model::FormatLevel;
use nbd_model::writer::WriterMode;
use nbd_proto::ReplyStyle;
use nbd_proto::constants::option_reply::ERR_POLICY;
use nbd_sim::time::SECOND;
use serde_json::{Value, json};

use super::STEP_MAX;
use crate::http::Api;
use crate::migrations::{Admission, Hypervisor, await_level, direct};
use crate::network::{NBD, endpoint};
use crate::world::World;

const VOLUME: &str = "device";

const TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than the writer timeout, and than the time in which a lost request may take effect.
const SILENCE: u64 = 33 * SECOND;

/// A device without a kernel. It attaches with the code of `nbdctl attach`.
struct Device(Target);

impl World {
    /// A device loses its connection, and a script tries to delete its volume. Then a second
    /// instance of the device's machine starts from the same disk. Only that instance may write.
    pub(crate) fn start_second_instance(&mut self, balancer: usize) -> anyhow::Result<()> {
        let (api, node) = (Api::new(&self.scenario), self.damaged_node);
        let disk = tempfile::tempdir()?;
        let file = disk.path().join("writer.toml");
        self.perform(STEP_MAX, "the second instance must get the volume", async move {
            let (path, level) = (format!("/volumes/{VOLUME}"), FormatLevel::WRITERS.get().into());
            while api.get("/cluster/upgrade").await?["level"].as_u64() < Some(level) {}
            api.call("POST", "/volumes", json!({"name": VOLUME, "size": 1 << 20})).await?;

            let first = Device::attach(balancer, &file).await?;
            while api.get(&path).await?["sessions"] != 0 {}
            let deletion = api.call("DELETE", &path, Value::Null).await?;
            ensure!(deletion.status == 409, "the volume of a reconnecting device was deleted");
            let (old, data) = (first.resume().await??, Bytes::from(vec![1; 512]));
            old.write(0, data.clone()).await?;

            let second = Device::attach(node, &file).await?;
            let is_refused = matches!(
                first.resume().await?,
                Err(ConnectError::Refused { error: ERR_POLICY, .. })
            );
            let has_written = old.write(0, Bytes::from(vec![2; 512])).await.is_ok();
            ensure!(is_refused && !has_written, "both instances of a machine can write");
            let found = second.resume().await??.read(0, 512).await?;
            ensure!(found == data, "the second instance must read the last write of the first");
            Ok(())
        })
    }

    /// A target gives up its first write at a load balancer that is cut off. The idle source
    /// becomes silent there, and a second target attaches. Neither target may end the source.
    pub(crate) fn cut_off_migration(&mut self, balancer: usize) -> anyhow::Result<()> {
        let (api, records) = (Api::new(&self.scenario), Arc::clone(&self.records));
        let [mut source, mut lost, mut target] = [balancer, balancer, self.damaged_node]
            .map(|server| Hypervisor::new(VOLUME, direct([server]), &mut self.fault_rng));
        let (mut source, lost) = self.perform(STEP_MAX, "two hosts must attach", async move {
            await_level(&records).await?;
            api.call("POST", "/volumes", json!({"name": VOLUME, "size": 1 << 20})).await?;
            ensure!(source.attach(WriterMode::Migratable).await? == Admission::Admitted);
            ensure!(lost.attach(WriterMode::Incoming).await? == Admission::Admitted);
            source.write(1).await?;
            lost.expect_content(1).await?;
            Ok((source, lost))
        })?;

        self.set_cut_off(balancer, true);
        let mut lost = self.perform(STEP_MAX, "the first target must give up", async move {
            ensure!(!lost.write_once(2).await, "a write was answered without the nodes");
            Ok(lost)
        })?;
        self.run_for(SILENCE)?;
        let mut target =
            self.perform(2 * STEP_MAX, "a silent host must be followed", async move {
                let path = format!("/volumes/{VOLUME}/writers");
                while api.get(&path).await?["writers"][0]["silent"] != true {}
                ensure!(target.attach(WriterMode::Incoming).await? == Admission::Admitted);
                Ok(target)
            })?;
        self.set_cut_off(balancer, false);
        // The load balancer gets time to deliver what it still has.
        self.run_for(STEP_MAX)?;

        self.perform(STEP_MAX, "the migration must end", async move {
            source.expect_content(1).await?;
            source.write(3).await?;
            target.expect_content(3).await?;
            target.write(4).await?;
            source.expect_ended("the write of a later host").await?;
            lost.expect_ended("the write of a later host").await?;
            target.expect_content(4).await
        })
    }
}

impl Device {
    /// Attaches, and loses the connection.
    async fn attach(server: usize, file: &Path) -> anyhow::Result<Self> {
        let target = Target {
            volume: VOLUME.to_owned(),
            writer_id: WriterId::random(),
            read_only: false,
            snapshot: None,
            servers: vec![endpoint(server, NBD).to_string()],
            follows_cluster: false,
            preference: nbd_attach::Preference::IN_ORDER,
            migration: nbd_attach::Migration::Off,
            tls: None,
        };
        target.first_session(Some(&mut WriterFile::open(file)?), TIMEOUT, TIMEOUT).await?;
        Ok(Self(target))
    }

    async fn resume(&self) -> anyhow::Result<Result<Connection, ConnectError>> {
        let Target { volume, writer_id, servers, .. } = &self.0;
        let export = format!("{volume}@single:{writer_id},resume").parse()?;
        let options = Options {
            replies: ReplyStyle::Simple,
            connect_timeout: TIMEOUT,
            stall_timeout: TIMEOUT,
            tls: None,
        };
        Ok(Connection::open(&Address::Tcp(servers[0].clone()), &export, &options).await)
    }
}
