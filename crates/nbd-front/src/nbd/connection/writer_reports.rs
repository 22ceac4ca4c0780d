//! Tells the leader that the machine of a single writer still answers.
//!
//! An attachment proves nothing: the kernel keeps the relay of a frozen front end alive, and a
//! running front end needs 20 s to give up on a silent client. The leader therefore counts only
//! these reports. They bypass the relay, which a full disk can block.

use std::time::Duration;

use nbd_net::peer_answers;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::limits::{STALL_POLL, WRITER_REPORT_MAX};
use crate::local::{BoxFuture, WriterReport};
use crate::route::GroupStopped;
use crate::shard_client::{SessionClient, ShardClient};

/// The reports of one connection.
pub(super) struct WriterReports {
    shard: ShardClient,
    report: WriterReport,
    /// The current report and the pause after it. Yields whether another report is needed.
    round: BoxFuture<'static, bool>,
}

impl WriterReports {
    /// Returns `None` if the session is certainly not a single writer.
    pub(super) fn new(client: &SessionClient) -> Option<Self> {
        let (shard, report) = (client.shard().clone(), client.writer_report()?);
        Some(Self { shard, report, round: Box::pin(async { true }) })
    }

    /// Sends reports until the leader needs no more, and then clears `reports`. Never returns.
    /// Cancel safe.
    pub(super) async fn run(reports: &mut Option<Self>, socket: &TcpStream) {
        while let Some(this) = reports {
            if !this.round.as_mut().await {
                *reports = None;
            } else if peer_answers(socket) {
                this.round = Box::pin(round(this.shard.clone(), this.report));
            } else {
                this.round = Box::pin(pause(STALL_POLL));
            }
        }
        std::future::pending().await
    }
}

async fn round(shard: ShardClient, report: WriterReport) -> bool {
    match timeout(WRITER_REPORT_MAX, shard.report_writer(report)).await {
        Ok(Ok(Some(next_in))) => pause(next_in).await,
        Ok(Ok(None) | Err(GroupStopped)) => false,
        Err(_elapsed) => true,
    }
}

async fn pause(time: Duration) -> bool {
    sleep(time).await;
    true
}
