//! The JSON request and response types of the control API.
//!
//! The service (`nbd-control`) generates its OpenAPI document from these types, and the CLI
//! (`nbdctl`) parses responses into them. Service, document and CLI therefore cannot drift apart.
//!
//! - [`volume`], [`snapshot`], [`session`], [`shard`], [`node`], [`cluster`]: resources and
//!   requests.
//! - [`settings`]: the settings of a volume, as one value.
//! - [`warning`]: the kinds of problems that health reports.
//! - [`balancer`]: load balancers.
//! - [`clone`]: the parents of volumes, and rollback.
//! - [`snapshot_group`]: snapshots of several volumes at one instant.
//! - [`changes`]: the ranges in which snapshots differ.
//! - [`copies`]: the labels and ages of backups and standby copies.
//! - [`repository`], [`job`]: the backups that the cluster makes itself.
//! - [`receiver`]: notifications; [`project`]: quotas.
//! - [`claims`]: the labels of deleted claims of Kubernetes.
//! - [`kubernetes`]: the labels that describe a claim.
//! - [`device`]: the block devices of the CSI driver.
//! - [`fill`]: standbys and unfinished volumes.
//! - [`certificate`]: the renewal of certificates.
//! - [`enrolment`], [`access`]: invitations and joins; the cluster's tokens and certificates.
//! - [`history`]: events and samples; [`capacity`]: disk space.
//! - [`operation`]: long-running operations.
//! - [`placement`]: the planner and its settings.
//! - [`upgrade`]: format levels; [`restart`]: restarts of machines.
//! - [`tls`]: the state of TLS.
//! - [`page`]: paginated lists.
//! - [`problem`]: errors as problem details (RFC 9457).
//! - [`time`]: timestamps (RFC 3339).
//! - [`text`]: escaping and quoting of untrusted text.
//! - [`human`]: amounts, times and names for people.
//! - [`command`]: `nbdctl` commands that users can paste.
//!
//! Sizes are JSON numbers, in bytes. Clients must ignore unknown fields in responses. The service
//! rejects unknown fields in requests.

pub mod access;
pub mod balancer;
pub mod capacity;
pub mod certificate;
pub mod changes;
pub mod claims;
pub mod clone;
pub mod cluster;
pub mod command;
pub mod copies;
pub mod device;
pub mod enrolment;
pub mod fill;
pub mod history;
pub mod human;
pub mod job;
pub mod kubernetes;
pub mod node;
pub mod operation;
pub mod page;
pub mod placement;
pub mod problem;
pub mod project;
pub mod receiver;
pub mod repository;
pub mod restart;
pub mod saved_settings;
pub mod session;
pub mod settings;
pub mod shard;
pub mod snapshot;
pub mod snapshot_group;
pub mod text;
pub mod time;
pub mod tls;
pub mod upgrade;
pub mod volume;
pub mod warning;

pub use balancer::{Balancer, BalancerState, ClusterAddresses};
pub use capacity::{Capacity, NodeCapacity};
pub use certificate::{RenewCertificate, RenewedCertificate};
pub use changes::{ChangedRange, Changes, RangeKind};
pub use clone::{Parent, RollbackVolume, RolledBack};
pub use cluster::{
    Cluster, ClusterHealth, HealthStatus, HealthWarning, RepairState, ShardCopies, ShardHealth,
    StopBlocker, StopCheck,
};
pub use copies::{
    BACKUP_LABEL, CopyAges, CopyKind, DELETED_LABEL, ENCRYPTION_LABEL, LAST_BACKUP_LABEL,
    LAST_MIRROR_LABEL, LastCopy, MIRROR_LABEL, RESTORE_PROGRESS_LABEL, STANDBY_OF_LABEL,
};
pub use fill::{BeginFill, EndFill, Fill, FillKind};
pub use history::{Event, Events, History, HistoryPoint, HistoryRange};
pub use node::{DiskOutage, Node, NodeDiagnostics, NodeShard, NodeState, UpdateNode, WriteStage};
pub use operation::{
    Operation, OperationEvent, OperationEventKind, OperationKind, OperationState, Progress,
};
pub use page::Page;
pub use placement::{ClusterSettings, Placement, Plan, PlanObstacle, PlannedAction, UpdateCluster};
pub use problem::{FieldProblem, Problem, ProblemReason, ProblemType};
pub use session::{Attachment, IoCounts, LostSession, Session};
pub use settings::VolumeSettings;
pub use shard::{
    Activity, AddMember, ClusterActivity, GiveUpShard, Member, MemberRole, RecentIo,
    RecentRequests, ReplaceMember, Resync, Shard, TransferLeadership, VolumeActivity,
};
pub use snapshot::{CreateSnapshot, Snapshot, SnapshotUse, UpdateSnapshot};
pub use snapshot_group::{CreateSnapshotGroup, SnapshotGroup};
pub use time::Timestamp;
pub use tls::{PlainClient, PlainConnections, ProcessKind, TlsProcess, TlsSettings, TlsStatus};
pub use upgrade::{ShardLevel, Upgrade, UpgradeBlocker};
pub use volume::{
    CreateVolume, DeletedVolume, Fenced, Labels, ListedVolume, RenameVolume, ResizeVolume,
    TraceVolume, Traced, UndeleteVolume, UpdateVolume, Volume, VolumeDetails, Writer, Writers,
};
pub use warning::WarningKind;

/// The path prefix of all resources in this API version.
pub const PREFIX: &str = "/api/v1";

/// The header that makes a create request safe to retry. Its value has 1 to 255 visible characters.
pub const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
