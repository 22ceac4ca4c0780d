//! The forwarder of a local socket loses its load balancer at the worst moments.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use nbd_client::Address;
use nbd_model::WriterMode;
use nbd_sim::time::{MILLISECOND, SECOND};
use serde_json::{Value, json};

use super::STEP_MAX;
use crate::http::Api;
use crate::local_socket::{self, FOR_EVER, open};
use crate::migrations::{Admission, Hypervisor, await_level, direct};
use crate::world::World;

const VOLUMES: [&str; 5] = ["shared", "fenced", "killed", "migrating", "large"];

const LARGE_BYTES: u64 = 8 << 20;

/// The socket of a forwarder, and its only server.
struct Host {
    socket: Address,
    balancer: usize,
}

impl World {
    pub(crate) fn disturb_forwarder(&mut self, balancer: usize) -> anyhow::Result<()> {
        let (api, records) = (Api::new(&self.scenario), Arc::clone(&self.records));
        let socket = self.perform(STEP_MAX, "the volumes must exist", async move {
            await_level(&records).await?;
            for name in VOLUMES {
                api.call("POST", "/volumes", json!({"name": name, "size": LARGE_BYTES})).await?;
            }
            Ok(local_socket::start([balancer])?)
        })?;
        let host = Host { socket, balancer };
        self.end_writers(&host)?;
        self.kill_client_in_outage(&host)?;
        self.silence_server_of_source(&host)?;
        self.break_long_replies(&host)
    }

    fn end_writers(&mut self, host: &Host) -> anyhow::Result<()> {
        let (api, mut fenced) = (Api::new(&self.scenario), self.hypervisor("fenced", host));
        let socket = host.socket.clone();
        let shared = self.perform(STEP_MAX, "a fence must end its writer", async move {
            ensure!(fenced.attach(WriterMode::Plain).await? == Admission::Admitted);
            api.call("POST", "/volumes/fenced/fence", Value::Null).await?;
            fenced.expect_ended("a fence").await?;
            open(&socket, "shared").await
        })?;
        self.network.reset(self.scenario.client_machine(), host.balancer);
        self.perform(STEP_MAX, "a shared writer must be disconnected", async move {
            let written = shared.write(0, Bytes::from_static(&[1])).await;
            ensure!(written.is_err(), "a shared writer has continued on a new connection");
            Ok(())
        })
    }

    /// The client dies with a write in the forwarder, and starts again on another host.
    fn kill_client_in_outage(&mut self, host: &Host) -> anyhow::Result<()> {
        let (own, mut client) = (self.scenario.client_machine(), self.hypervisor("killed", host));
        let mut client = self.perform(STEP_MAX, "a client must attach", async move {
            ensure!(client.attach(WriterMode::Plain).await? == Admission::Admitted);
            Ok(client)
        })?;
        self.network.hold(own, host.balancer, true);
        self.network.reset(own, host.balancer);
        let node = self.damaged_node;
        let mut client = self.perform(STEP_MAX, "the client must start elsewhere", async move {
            ensure!(!client.write_once(1).await, "a write was answered without a server");
            client.servers = direct([node]);
            client.write(2).await.map(|()| client)
        })?;
        self.network.hold(own, host.balancer, false);
        self.run_for(STEP_MAX)?;
        self.perform(
            STEP_MAX,
            "the new data must stay",
            async move { client.expect_content(2).await },
        )
    }

    /// The server gets all that the forwarder sends, but its replies wait.
    fn silence_server_of_source(&mut self, host: &Host) -> anyhow::Result<()> {
        let mut source = self.hypervisor("migrating", host);
        let mut target = self.hypervisor("migrating", host);
        target.servers = direct([self.damaged_node]);
        let (source, _target) = self.perform(STEP_MAX, "two hosts must attach", async move {
            let export = WriterMode::Migratable.export("migrating", source.id);
            ensure!(source.open(&export, FOR_EVER).await? == Admission::Admitted);
            ensure!(target.attach(WriterMode::Incoming).await? == Admission::Admitted);
            Ok((source, target))
        })?;
        let own = self.scenario.client_machine();
        self.network.hold(host.balancer, own, true);
        let write = self.perform(STEP_MAX, "a write must begin", async move {
            Ok(tokio::spawn(async move { source.write_once(1).await }))
        })?;
        self.run_for(4 * SECOND)?;
        self.network.hold(host.balancer, own, false);
        self.perform(STEP_MAX, "the write must end", async move {
            ensure!(write.await?, "the source of a migration has lost its volume");
            Ok(())
        })
    }

    fn break_long_replies(&mut self, host: &Host) -> anyhow::Result<()> {
        let (socket, data) = (host.socket.clone(), Bytes::from(vec![7; 8 << 20]));
        let written = data.clone();
        let reader = self.perform(STEP_MAX, "a volume must be written", async move {
            open(&socket, "large").await?.write(0, written).await?;
            open(&socket, "large@ro").await
        })?;
        for milliseconds in (0..60).step_by(3) {
            let reader = reader.clone();
            let read = self.perform(STEP_MAX, "a read must begin", async move {
                Ok(tokio::spawn(async move { reader.read(0, LARGE_BYTES).await }))
            })?;
            self.run_for(milliseconds * MILLISECOND)?;
            self.network.reset(self.scenario.client_machine(), host.balancer);
            let found = self.perform(STEP_MAX, "the read must end", async move {
                read.await?.context("a reader has got a broken reply")
            })?;
            ensure!(found == data, "a reader has got a broken reply");
        }
        Ok(())
    }

    fn hypervisor(&mut self, volume: &str, host: &Host) -> Hypervisor {
        Hypervisor::new(volume, vec![host.socket.clone()], &mut self.fault_rng)
    }
}
