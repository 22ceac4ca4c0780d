//! What a data directory holds, and what a recovery from it may lose.

use std::fs;
use std::path::Path;

use nbd_api::Timestamp;
use nbd_log::log::pool::LOG_DIR;
use nbd_recover::{Peer, Verdict};
use nbd_rpc::v1::status_reply::Role;
use nbd_store::Identity;
use nbd_store::offline::OfflineShard;
use serde::Serialize;

use crate::output::{Cell, Output};
use crate::{human, shell};

/// The result of the command. Its JSON form is an interface.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    cluster: String,
    pub(super) node: String,
    /// When the node last wrote to the log that all its shards share.
    log_written: Option<Timestamp>,
    /// Whether this run has changed the directory.
    changed: bool,
    pub(super) shards: Vec<ShardReport>,
}

/// One shard, as it was before the recovery.
#[derive(Debug, Serialize)]
pub(super) struct ShardReport {
    pub(super) shard: u32,
    pub(super) state: State,
    pub(super) refusal: Option<String>,
    replica: Option<u64>,
    voters: Vec<Voter>,
    peers: Vec<PeerReport>,
    last_index: u64,
    last_term: u64,
    /// The last entry that is known to be committed.
    committed: u64,
    /// The number of later entries.
    uncommitted: u64,
    sessions: usize,
    volumes: Vec<Volume>,
    may_be_lost: Option<String>,
    pub(super) warnings: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum State {
    Recoverable,
    Unfinished,
    OnlyVoter,
    Refused,
    Recovered,
}

#[derive(Debug, Serialize)]
struct Voter {
    replica: u64,
    node: String,
}

#[derive(Debug, Serialize)]
struct PeerReport {
    node: String,
    grpc: String,
    answers: bool,
    /// The state of the node's replica, or why the node does not answer.
    detail: String,
}

#[derive(Debug, Serialize)]
struct Volume {
    name: String,
    size: u64,
}

impl Report {
    pub(super) fn new(identity: &Identity, dir: &Path) -> Self {
        let (cluster, node) = (identity.cluster.to_string(), identity.node.to_string());
        Self { cluster, node, log_written: log_written(dir), changed: false, shards: Vec::new() }
    }

    pub(super) fn mark_recovered(&mut self) {
        self.changed = true;
        for shard in self.shards.iter_mut().filter(|shard| shard.state != State::OnlyVoter) {
            shard.state = State::Recovered;
        }
    }

    pub(super) fn text(&self, out: &Output) -> String {
        let mut text = format!(
            "node {} of cluster {}\nlog last written: {}; the last entry of a shard can be \
             older\n\n",
            self.node,
            self.cluster,
            human::moment(out.now, self.log_written)
        );
        for shard in &self.shards {
            text += &(shard.text(out) + "\n");
        }
        text
    }
}

impl ShardReport {
    pub(super) fn new(shard: &OfflineShard, verdict: Verdict, peers: Vec<Peer>) -> Self {
        let (state, refusal) = match verdict {
            Verdict::Recover => (State::Recoverable, None),
            Verdict::Finish => (State::Unfinished, None),
            Verdict::Leave => (State::OnlyVoter, None),
            Verdict::Refuse(reason) => (State::Refused, Some(reason)),
        };
        let (reader, last) = (&shard.reader, shard.last);
        let membership = reader.membership();
        let voters = reader.replicas().into_iter().filter(|it| membership.is_voter(it.id));
        let voters = voters.map(|it| Voter { replica: it.id.get(), node: it.node.to_string() });
        let volumes = reader.volumes().into_iter();
        let mut volumes: Vec<_> =
            volumes.map(|it| Volume { name: it.name.to_string(), size: it.size }).collect();
        volumes.sort_by(|one, other| one.name.cmp(&other.name));
        let is_recovered = matches!(state, State::Recoverable | State::Unfinished);
        let loss =
            format!("writes and changes of volumes that were acknowledged after entry {last}");
        Self {
            shard: shard.shard.0,
            state,
            refusal,
            replica: reader.formation().map(|it| it.replica.get()),
            voters: voters.collect(),
            last_index: last.0,
            last_term: shard.last_term.0,
            committed: shard.committed.0,
            uncommitted: last.0 - shard.committed.0,
            sessions: reader.session_count(),
            volumes,
            may_be_lost: is_recovered.then_some(loss),
            warnings: if is_recovered { warnings(shard, &peers) } else { Vec::new() },
            peers: peers.into_iter().map(PeerReport::new).collect(),
        }
    }

    fn text(&self, out: &Output) -> String {
        let Self { shard, last_index, last_term, committed, uncommitted, sessions, .. } = self;
        let state = match self.state {
            State::Recoverable => "can be recovered",
            State::Unfinished => "an interrupted recovery must be finished",
            State::OnlyVoter => "this node is the only voter already",
            State::Refused => "refused",
            State::Recovered => "recovered",
        };
        let voter = |it: &Voter| {
            let own = if Some(it.replica) == self.replica { " (this node)" } else { "" };
            format!("replica {} on {}{own}", it.replica, it.node)
        };
        let peer = |it: &PeerReport| format!("{} at {}: {}", it.node, it.grpc, it.detail);
        let volume = |it: &Volume| format!("{} ({})", human::name(&it.name), human::size(it.size));
        let mut details: Vec<(&str, Vec<String>)> = vec![
            ("shard", vec![format!("{shard}, {state}")]),
            ("voters", self.voters.iter().map(voter).collect()),
            ("other nodes", self.peers.iter().map(peer).collect()),
            ("last entry", vec![format!("{last_index}, term {last_term}")]),
            ("volumes", self.volumes.iter().map(volume).collect()),
        ];
        if let Some(loss) = &self.may_be_lost {
            let tail = match uncommitted {
                0 => "all entries".to_owned(),
                _ => format!(
                    "up to entry {committed}; {uncommitted} more may have been acknowledged, and \
                     will be kept"
                ),
            };
            details.insert(4, ("committed", vec![tail]));
            details.push(("sessions", vec![format!("{sessions}; all clients are disconnected")]));
            details.push(("may be lost", vec![loss.clone()]));
            details.push(("warning", self.warnings.clone()));
        }
        let cells = |lines: Vec<String>| lines.iter().map(|it| human::visible(it).into()).collect();
        let details: Vec<(&str, Vec<Cell>)> =
            details.into_iter().map(|(name, lines)| (name, cells(lines))).collect();
        out.details(&details)
    }
}

impl PeerReport {
    fn new(Peer { node, grpc, answer, .. }: Peer) -> Self {
        let detail = match &answer {
            Err(reason) => format!("no answer ({reason})"),
            Ok(status) => {
                let role = match status.role() {
                    Role::Leader => "leads",
                    Role::Follower | Role::Candidate => "votes",
                    Role::Learner => "is a learner",
                    Role::Removed => "was removed",
                    Role::Forming | Role::Unspecified => "has no replica yet",
                };
                format!("{role}; term {}, committed up to entry {}", status.term, status.committed)
            }
        };
        Self { node: node.to_string(), grpc, answers: answer.is_ok(), detail }
    }
}

/// What an operator should weigh before the recovery.
fn warnings(shard: &OfflineShard, peers: &[Peer]) -> Vec<String> {
    let mut warnings = Vec::new();
    if shard.has_given_up {
        warnings.push("this node is known to lack acknowledged writes; prefer another".to_owned());
    }
    for Peer { node, answer, .. } in peers {
        if answer.as_ref().is_ok_and(|it| matches!(it.role(), Role::Follower | Role::Candidate)) {
            warnings.push(format!(
                "{node} may have later entries; stop it, and compare its last entry with --dry-run"
            ));
        }
    }
    for node in shard.reader.cordoned() {
        let uncordon = shell::nbdctl("node uncordon", &[node.as_str()]);
        warnings.push(format!("{node} stays cordoned, until `{uncordon}`"));
    }
    warnings
}

/// The time of the last write to any file of the log.
fn log_written(dir: &Path) -> Option<Timestamp> {
    let files = fs::read_dir(dir.join(LOG_DIR)).ok()?;
    let newest = files.filter_map(|file| file.ok()?.metadata().ok()?.modified().ok()).max()?;
    newest.try_into().ok()
}
