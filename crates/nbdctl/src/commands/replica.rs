//! `nbdctl replica`: shows and changes the members of a shard over gRPC.

use std::error::Error as _;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::anyhow;
use clap::Subcommand;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::v1::status_reply::Role;
use nbd_rpc::v1::{self, NotBegun};
use nbd_rpc::{OwnRole, Security};
use nbd_service::cluster::GRPC_PORT;
use nbd_service::tls::Tls;
use nbd_service::{Failure, HostPort};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::human;

/// Maximum number of attempts while the shard elects a leader or changes its members.
const ATTEMPTS: usize = 20;

/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(crate) const HELP: &str = "\
Examples:
  nbdctl replica list --grpc 10.0.0.1:11002 --cluster-name prod
  nbdctl replica status --shard 1
  nbdctl replica add nbd-1-4 10.0.0.4:11002
  nbdctl replica replace 3 nbd-1-4 10.0.0.4:11002
  nbdctl replica remove 3
  nbdctl replica transfer 2

These commands call a node directly. While a control API runs, use `nbdctl shard` instead.";

/// Flags of `nbdctl replica`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The gRPC address of any replica of the shard. The replica forwards calls to the leader.
    /// Default: 127.0.0.1:7400.
    #[arg(long, env = "NBD_GRPC", global = true, value_name = "ADDR")]
    grpc: Option<HostPort>,

    /// The name of the cluster.
    #[arg(
        long = "cluster-name",
        alias = "cluster",
        env = "NBD_CLUSTER",
        default_value = "cinderblock",
        global = true,
        value_name = "NAME"
    )]
    cluster: nbd_model::ClusterName,

    /// The ID of the cluster. Nodes with another ID refuse the call. A restored copy needs it.
    #[arg(long, global = true, value_name = "ID")]
    cluster_id: Option<nbd_model::ClusterId>,

    /// The number of the shard.
    #[arg(long, default_value_t = 0, global = true, value_name = "N")]
    shard: u32,

    /// The TLS directory of an administrator or a node. The call then always uses TLS.
    #[arg(long, env = "NBDCTL_TLS", global = true, value_name = "DIR")]
    // The global flag has the same name, and clap needs the same type for both.
    tls: Option<OsString>,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the replicas of the shard, as the leader sees them.
    #[command(alias = "ls")]
    #[command(after_help = HELP)]
    List,
    /// Show the state of the replica at the address in --grpc.
    #[command(after_help = HELP)]
    Status,
    /// Add a replica. The node must be running, be configured for the shard, and have no replica of
    /// it. The node first deletes any data left from a removed replica.
    #[command(after_help = HELP)]
    Add {
        /// The name of the node.
        node: String,
        /// The gRPC address of the node, as host:port.
        at: HostPort,
    },
    /// Remove a replica permanently.
    #[command(aliases = ["rm", "delete"])]
    #[command(after_help = HELP)]
    Remove {
        /// The id of the replica, as `list` prints it.
        replica: u64,
    },
    /// Replace a running or failed replica with a new one on another node. The old replica is
    /// removed once the new one is a voter.
    #[command(after_help = HELP)]
    Replace {
        /// The id of the old replica.
        replica: u64,
        /// The node of the new replica.
        node: String,
        /// The gRPC address of the node, as host:port.
        at: HostPort,
    },
    /// Transfer leadership to another replica.
    #[command(after_help = HELP)]
    Transfer {
        /// The id of the replica. Default: the most up-to-date replica.
        replica: Option<u64>,
    },
}

impl Command {
    const fn changes(&self) -> bool {
        !matches!(self, Self::List | Self::Status)
    }
}

/// Makes the call and prints the result.
pub(crate) fn run(args: Args) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let text = runtime.block_on(call(&args))?;
    print!("{text}");
    Ok(())
}

async fn call(args: &Args) -> Result<String, Failure> {
    let grpc = match &args.grpc {
        Some(grpc) => grpc.to_string(),
        None => HostPort::of_node(&"127.0.0.1".parse()?, GRPC_PORT).to_string(),
    };
    let security = security(args.tls.as_deref().map(Path::new), &args.cluster)?;
    let client = AdminClient::new(nbd_rpc::channel(&grpc)?.secured(&security, None).connect_lazy());
    let cluster = nbd_rpc::KnownCluster::new(args.cluster.clone(), args.cluster_id, security);
    let cluster = cluster.label(nbd_model::ShardId(args.shard));
    let to = Some(v1::ShardAddress { cluster, shard: args.shard, forwarded: false });
    let done = with_retries(|| send_request(client.clone(), &args.command, to.clone())).await;
    done.map_err(|status| failure(&grpc, args.command.changes(), &status))
}

/// How `nbdctl` calls the nodes of `cluster`: with the TLS directory `tls`, or else plain.
pub(crate) fn security(
    tls: Option<&Path>,
    cluster: &nbd_model::ClusterName,
) -> Result<Security, Failure> {
    let tls = tls.map(Tls::open_client).transpose();
    Ok(Security::new(
        tls.map_err(|error| Failure::usage(anyhow!(error)))?,
        cluster,
        OwnRole::Operator,
    ))
}

/// Repeats a request while the shard elects a leader or changes its members.
async fn with_retries<F>(mut send: impl FnMut() -> F) -> Result<String, Status>
where
    F: Future<Output = Result<String, Status>>,
{
    let mut attempt = 1;
    loop {
        match send().await {
            // Retry only if a replica sent the status. A transport error has a source.
            Err(status)
                if status.code() == Code::Unavailable
                    && status.source().is_none()
                    && attempt < ATTEMPTS =>
            {
                attempt += 1;
                tokio::time::sleep(RETRY_DELAY).await;
            }
            done => return done,
        }
    }
}

/// Explains a failed call, and names the option to check.
fn failure(grpc: &str, changes: bool, status: &Status) -> Failure {
    let reason = nbd_rpc::reason(status);
    if nbd_rpc::is_denied(status) {
        return anyhow!("the replica at {grpc}: {reason}; check --tls and --cluster").into();
    }
    if nbd_rpc::never_sent(status) {
        return anyhow!("no replica answers at {grpc}: {reason}; check --grpc").into();
    }
    let asked = |option| format!("the replica at {grpc}: {reason}; check {option}");
    match nbd_rpc::why_not_begun(status) {
        Some(NotBegun::OtherCluster) => return Failure::usage(anyhow!(asked("--cluster"))),
        Some(NotBegun::ShardNotHosted) => return Failure::usage(anyhow!(asked("--shard"))),
        Some(_) => return anyhow!("the replica at {grpc}: {reason}").into(),
        None => {}
    }
    match status.code() {
        Code::InvalidArgument | Code::OutOfRange => Failure::usage(anyhow!(reason)),
        Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Cancelled if changes => {
            anyhow!("the replica at {grpc}: {reason}. The change may still happen").into()
        }
        _ => anyhow!("the replica at {grpc}: {reason}").into(),
    }
}

async fn send_request(
    mut client: AdminClient<Channel>,
    command: &Command,
    to: Option<v1::ShardAddress>,
) -> Result<String, Status> {
    Ok(match command {
        Command::List => {
            let reply = client.members(v1::MembersRequest { to }).await?.into_inner();
            members(&reply)
        }
        Command::Status => {
            let request = v1::StatusRequest { to, with_timeline: false };
            status(&client.status(request).await?.into_inner())
        }
        Command::Add { node, at } => {
            let (node, grpc) = (node.clone(), at.to_string());
            let request = v1::AddReplicaRequest { to, node, grpc };
            let id = client.add_replica(request).await?.into_inner().replica;
            format!("replica {id} is catching up, and will then become a voter\n")
        }
        Command::Remove { replica } => {
            let replica = *replica;
            client.remove_replica(v1::RemoveReplicaRequest { to, replica, replaces: 0 }).await?;
            format!("replica {replica} is removed\n")
        }
        Command::Replace { replica, node, at } => {
            let (replica, node, grpc) = (*replica, node.clone(), at.to_string());
            let request = v1::ReplaceReplicaRequest { to, replica, node, grpc };
            let new = client.replace_replica(request).await?.into_inner().replica;
            format!("replica {new} is catching up, and will then replace replica {replica}\n")
        }
        Command::Transfer { replica } => {
            let replica = replica.unwrap_or(0);
            let request = v1::TransferLeadershipRequest { to, replica };
            let new = client.transfer_leadership(request).await?.into_inner().replica;
            format!("transferring leadership to replica {new}\n")
        }
    })
}

/// A table of the members.
fn members(reply: &v1::MembersReply) -> String {
    let mut text = format!(
        "{:>7}  {:<16} {:<8} {:<7} {:>12} {:>9}  {}\n",
        "REPLICA", "NODE", "ROLE", "ALIVE", "MATCHED", "LAG", "GRPC"
    );
    for member in &reply.members {
        let info = member.replica.clone().unwrap_or_default();
        let role = match (info.id == reply.leader, member.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let alive = match (member.active, member.resyncing) {
            (true, true) => "resync",
            (true, false) => "yes",
            (false, _) => "no",
        };
        let grpc = info.addresses.unwrap_or_default().grpc;
        let (id, node, matched, lag) = (info.id, info.node, member.matched, member.lag);
        let line = writeln!(
            text,
            "{id:>7}  {node:<16} {role:<8} {alive:<7} {matched:>12} {lag:>9}  {grpc}"
        );
        debug_assert!(line.is_ok(), "writing to a String cannot fail");
    }
    text
}

/// Formats the status of one replica.
fn status(reply: &v1::StatusReply) -> String {
    let me = reply.me.clone().unwrap_or_default();
    let role = match reply.role() {
        Role::Unspecified => "unknown",
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Forming => "not formed yet",
        Role::Removed => "removed from its group",
    };
    let (id, node, term) = (me.id, me.node, reply.term);
    let (applied, committed) = (reply.applied, reply.committed);
    let leader = match reply.leader {
        0 => "none known".to_owned(),
        leader => leader.to_string(),
    };
    let mut text = format!(
        "replica {id} on {node}: {role}, term {term}, leader {leader}, applied {applied} of \
         {committed}\n"
    );
    if let Some(resync) = &reply.resync {
        let (done, total) = (human::amount(resync.bytes_done), human::amount(resync.bytes_total));
        let eta = human::seconds(resync.eta_ms / 1000);
        let rest = if resync.waits_for_space {
            "waiting for disk space".to_owned()
        } else {
            format!("about {eta} left")
        };
        text += &format!("resync: {done} of {total}, {rest}\n");
    }
    if let Some(scrub) = &reply.scrub {
        let running = if scrub.running { ", one is running" } else { "" };
        let (passes, found, repaired) = (scrub.passes, scrub.mismatches, scrub.repaired);
        text += &format!("scrub: {passes} passes{running}; {found} found, {repaired} repaired\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_shown_with_its_role_and_whether_it_lives() {
        let member = |id, voter, active, resyncing| v1::Member {
            stalled: false,
            replica: Some(v1::ReplicaInfo { id, node: format!("n{id}"), ..Default::default() }),
            voter,
            active,
            resyncing,
            matched: 90 + id,
            lag: 10 - id,
        };
        let table = members(&v1::MembersReply {
            leader: 1,
            members: vec![
                member(1, true, true, false),
                member(2, true, false, false),
                member(4, false, true, true),
            ],
            ..Default::default()
        });
        let rows: Vec<Vec<&str>> =
            table.lines().skip(1).map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[0], ["1", "n1", "leader", "yes", "91", "9"]);
        assert_eq!(rows[1], ["2", "n2", "voter", "no", "92", "8"]);
        assert_eq!(rows[2], ["4", "n4", "learner", "resync", "94", "6"]);
    }

    #[test]
    fn the_status_shows_a_running_resync() {
        let mut reply = v1::StatusReply {
            me: Some(v1::ReplicaInfo { id: 4, node: "n2".to_owned(), ..Default::default() }),
            term: 7,
            applied: 5,
            committed: 9,
            resync: Some(v1::ResyncStatus {
                bytes_done: 10,
                bytes_total: 40,
                eta_ms: 3000,
                waits_for_space: false,
            }),
            ..Default::default()
        };
        reply.set_role(Role::Learner);
        assert_eq!(
            status(&reply),
            "replica 4 on n2: learner, term 7, leader none known, applied 5 of 9\n\
             resync: 10B of 40B, about 3s left\n"
        );
    }

    #[tokio::test]
    async fn a_refused_connection_is_not_retried() {
        let closed = format!("127.0.0.1:{}", nbd_testkit::free_port());
        let client = AdminClient::new(nbd_rpc::channel(&closed).unwrap().connect_lazy());
        let (command, mut attempts) = (Command::List, 0);
        let done = with_retries(|| {
            attempts += 1;
            send_request(client.clone(), &command, None)
        });
        assert!(nbd_rpc::never_sent(&done.await.unwrap_err()));
        assert_eq!(attempts, 1);
    }

    #[tokio::test]
    async fn a_shard_without_a_leader_is_asked_again() {
        let mut replies = [Err(Status::unavailable("no leader")), Ok(String::new())].into_iter();
        with_retries(|| std::future::ready(replies.next().unwrap())).await.unwrap();
    }
}
