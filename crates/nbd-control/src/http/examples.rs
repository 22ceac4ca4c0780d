//! The examples of the OpenAPI document. They are built from the API types, so they match the real
//! format.

mod access;
mod jobs;
mod receivers;
mod repositories;

use nbd_api::ShardCopies;
use nbd_api::operation::ProgressUnit;
use nbd_api::restart::{
    MachineProcesses, RestartMachine, RestartOrdered, RestartStatus, RunningProcess,
};
use nbd_api::*;
use serde::Serialize;
use serde_json::{Value, json};

/// The example of an operation.
pub(super) struct Example {
    pub(super) operation: &'static str,
    pub(super) parameters: Vec<(&'static str, Value)>,
    pub(super) request: Option<Value>,
    pub(super) response: Option<Value>,
}

fn example(operation: &'static str) -> Example {
    Example { operation, parameters: Vec::new(), request: None, response: None }
}

impl Example {
    fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.parameters.push((name, value.into()));
        self
    }

    fn sends<T: Serialize>(mut self, request: &T) -> Self {
        self.request = serde_json::to_value(request).ok();
        self
    }

    fn gets<T: Serialize>(mut self, response: &T) -> Self {
        self.response = serde_json::to_value(response).ok();
        self
    }
}

/// 2026-01-31T12:00:00.123Z.
fn timestamp() -> Option<Timestamp> {
    time::from_millis(1_769_860_800_123)
}

fn page<T>(item: T) -> Page<T> {
    Page { items: vec![item], next: None, missing_shards: Vec::new() }
}

fn upgrade(level: u32, blockers: Vec<UpgradeBlocker>) -> Upgrade {
    let shards = vec![ShardLevel { shard: 0, level: Some(level) }];
    Upgrade { level, target_level: 2, shards, blockers }
}

fn blocked_upgrade() -> Upgrade {
    let reason = "the node supports only format levels up to 1: upgrade it".to_owned();
    upgrade(1, vec![UpgradeBlocker { shard: 0, process: Some("nbd-1-3".to_owned()), reason }])
}

fn tls_status() -> TlsStatus {
    let [clients, nodes, http] = ["allow"; 3].map(str::to_owned);
    let serial = "3f9a1c07d2e84b65".to_owned();
    let tls = Some(TlsSettings { clients, nodes, http, serial, expires: timestamp() });
    let name = "nbd-1-1".to_owned();
    let plain = PlainConnections {
        process: name.clone(),
        incoming: false,
        peer: "nbd-1-2:7400".to_owned(),
        count: 2,
        reason: "the node does not answer with TLS".to_owned(),
    };
    TlsStatus {
        processes: vec![TlsProcess { name, kind: ProcessKind::Node, tls, error: None }],
        plain_connections: vec![plain],
        plain_clients: Vec::new(),
        more_plain_clients: false,
        missing_shards: Vec::new(),
    }
}

fn refused_stop() -> StopCheck {
    let reason = "shard 0 would lose its majority: nbd-1-3 is down".to_owned();
    let blockers = vec![StopBlocker {
        shard: 0,
        all_voters: false,
        hosted: true,
        others_healthy: false,
        reason,
    }];
    StopCheck { ok: false, nodes: vec!["nbd-1-1".to_owned()], blockers }
}

fn slow_disk() -> HealthWarning {
    HealthWarning {
        kind: "disk_slow".to_owned(),
        node: Some("nbd-1-2".to_owned()),
        peer: None,
        message: "the disk of nbd-1-2 needs 900 ms for a write".to_owned(),
        advice: "check the disk and its other users with `dmesg` and `iostat -x`".to_owned(),
        volumes: Vec::new(),
        volume_count: None,
    }
}

fn diagnostics() -> NodeDiagnostics {
    NodeDiagnostics {
        stages: vec![WriteStage { stage: "fsync".to_owned(), count: 1200, mean_us: 480 }],
        node: "nbd-1-1".to_owned(),
        settings: "read-mode            lease\n".to_owned(),
        metrics: "raft_role{shard=\"0\"} 1\n".to_owned(),
        log: vec!["2026-01-31T12:00:00.123456Z  INFO started node=nbd-1-1".to_owned()],
    }
}

fn labels() -> Labels {
    [("tier".to_owned(), "gold".to_owned())].into()
}

fn volume() -> Volume {
    Volume {
        name: "vol1".to_owned(),
        id: "0000000000000001".to_owned(),
        branch: None,
        shard: 0,
        size: 1 << 30,
        description: "Scratch space".to_owned(),
        labels: labels(),
        created: timestamp(),
        modified: timestamp(),
        snapshot_schedule: Some("hourly:24 daily:14".to_owned()),
        iops_limit: Some(5000),
        bandwidth_limit: Some(200 << 20),
        fill: None,
    }
}

const SNAPSHOTS: SnapshotUse =
    SnapshotUse { count: 2, allocated: 8 << 20, inherited: 0, hidden: 0 };

fn snapshot_examples() -> [Example; 11] {
    let snapshot = Snapshot {
        id: "0000000000000002".to_owned(),
        name: "monday".to_owned(),
        volume: "vol1".to_owned(),
        export: "vol1@monday".to_owned(),
        shard: 0,
        size: 1 << 30,
        labels: labels(),
        created: timestamp(),
        automatic: false,
        sessions: 0,
        clone_count: 0,
        clones: Vec::new(),
        group: None,
    };
    let create = CreateSnapshot { name: Some(snapshot.name.clone()), labels: labels() };
    let update = json!({"labels": {"tier": "gold", "old": null}});
    let range = ChangedRange { offset: 1 << 20, length: 128 << 10, kind: RangeKind::Data };
    let changes = Changes { ranges: vec![range], next: None };
    let by_id = |operation| example(operation).with("id", snapshot.id.clone());
    let id = "5f0c9a7e21d4b386";
    let group = SnapshotGroup {
        id: id.to_owned(),
        name: snapshot.name.clone(),
        created: timestamp(),
        volume_count: 1,
        complete: true,
        snapshots: vec![Snapshot { group: Some(id.to_owned()), ..snapshot.clone() }],
    };
    let (name, volumes) = (group.name.clone(), vec![snapshot.volume.clone()]);
    let together = CreateSnapshotGroup { name, volumes, labels: labels(), ..Default::default() };
    [
        example("listSnapshotGroups").with("limit", 100).gets(&page(&group)),
        example("createSnapshotGroup").sends(&together).gets(&group),
        example("getSnapshotGroup").with("id", id).gets(&group),
        example("deleteSnapshotGroup").with("id", id).with("force", false),
        example("listSnapshots").with("limit", 100).gets(&page(&snapshot)),
        example("listVolumeSnapshots").with("name", "vol1").gets(&page(&snapshot)),
        example("createSnapshot").with("name", "vol1").sends(&create).gets(&snapshot),
        by_id("getSnapshot").gets(&snapshot),
        by_id("listSnapshotChanges").with("from", 0).gets(&changes),
        by_id("updateSnapshot").sends(&update).gets(&snapshot),
        by_id("deleteSnapshot").with("force", false),
    ]
}

const fn counts() -> IoCounts {
    IoCounts {
        reads: 1200,
        read_bytes: 4_915_200,
        writes: 300,
        write_bytes: 1_228_800,
        read_us: 96_000,
        write_us: 210_000,
    }
}

fn session() -> Session {
    let timestamp = timestamp().unwrap_or_default();
    Session {
        id: "00000000000000000000000000000abc".to_owned(),
        volume: "vol1".to_owned(),
        shard: 0,
        epoch: 1,
        read_only: false,
        single_writer: true,
        waiting: false,
        writer_id: Some("5f0c1a7e9b3d4c6281e0a4d7c2b9f813".to_owned()),
        attachment: Some(Attachment {
            client: "10.0.0.9:50312".to_owned(),
            tls: true,
            certificate: Some("alice".to_owned()),
            via: "lb-1".to_owned(),
            leader: "nbd-1-1".to_owned(),
            since: timestamp,
            attached: timestamp,
            counts: counts(),
            pending: 2,
            local_reads: 0,
        }),
        lost: None,
    }
}

fn shard() -> Shard {
    let member = |replica: u64, role| Member {
        replica,
        node: format!("nbd-1-{replica}"),
        role,
        alive: true,
        lag: 0,
        stalled: false,
        diverged: false,
        writable: Some(64 << 30),
        resync: None,
    };
    Shard {
        shard: 0,
        copies: Some(ShardCopies { working: 3, wanted: 3 }),
        parent: None,
        health: HealthStatus::Ok,
        reason: None,
        leader: Some("nbd-1-1".to_owned()),
        term: 3,
        committed: 41_003,
        volumes: 1,
        provisioned: 1 << 30,
        allocated: 64 << 20,
        sessions: 1,
        writable: Some(64 << 30),
        members: vec![
            member(1, MemberRole::Leader),
            member(2, MemberRole::Voter),
            member(3, MemberRole::Voter),
        ],
    }
}

fn node() -> Node {
    Node {
        node: "nbd-1-1".to_owned(),
        state: NodeState::Up,
        reason: None,
        cordoned: false,
        version: Some("0.2.0".to_owned()),
        started: timestamp(),
        disk: Some(256 << 30),
        disk_free: Some(64 << 30),
        writable: Some(64 << 30),
        grpc: "10.0.0.1:7400".to_owned(),
        shards: vec![NodeShard { shard: 0, replica: 1, role: MemberRole::Leader }],
        zone: Some("rack-a".to_owned()),
        leaving: false,
        fill_percent: Some(75),
        down_since: None,
        machine: Some("10.0.0.1".to_owned()),
        encrypted: Some(true),
    }
}

fn balancer() -> Balancer {
    let (name, address) = ("lb-1".to_owned(), Some("10.0.0.1:10809".to_owned()));
    Balancer { name, address, state: BalancerState::Up, silent_seconds: 0, version: node().version }
}

fn recent() -> Option<RecentIo> {
    let requests = |per_second: f64, p50_us, p99_us| RecentRequests {
        per_second,
        bytes_per_second: per_second * 4096.0,
        p50_us: Some(p50_us),
        p99_us: Some(p99_us),
    };
    Some(RecentIo { reads: requests(120.5, 45, 210), writes: requests(80.5, 900, 3800) })
}

fn cluster_activity() -> ClusterActivity {
    let Activity { origin, total, recent, volumes, .. } = activity();
    ClusterActivity { origin, total, recent, missing_shards: Vec::new(), busiest: volumes }
}

fn activity() -> Activity {
    let name = "vol1".to_owned();
    Activity {
        shard: 0,
        origin: "00000192f3a1b2c3".to_owned(),
        lag: 2,
        total: counts(),
        recent: recent(),
        volumes: vec![VolumeActivity {
            name,
            counts: counts(),
            sessions: 1,
            recent: recent(),
            snapshots: SNAPSHOTS,
        }],
    }
}

fn adding() -> Operation {
    Operation {
        id: "add-0-4".to_owned(),
        kind: OperationKind::Add,
        state: OperationState::Running,
        message: "replica 4 is catching up".to_owned(),
        shard: Some(0),
        node: Some("nbd-1-4".to_owned()),
        progress: Some(Progress {
            done: 16 << 20,
            total: 64 << 20,
            unit: ProgressUnit::Bytes,
            seconds_left: Some(3),
        }),
        cancellable: true,
        reason: None,
    }
}

/// A server-sent event for the example operation.
fn event() -> OperationEvent {
    let data = serde_json::to_string(&adding()).unwrap_or_default();
    OperationEvent { event: OperationEventKind::Operation, data }
}

fn draining() -> Operation {
    let progress = Progress { done: 0, total: 1, unit: ProgressUnit::Shards, seconds_left: None };
    Operation {
        id: "drain-nbd-1-1".to_owned(),
        kind: OperationKind::Drain,
        message: "shard 0 waits for another replica that can lead it".to_owned(),
        shard: None,
        node: Some("nbd-1-1".to_owned()),
        progress: Some(progress),
        ..adding()
    }
}

fn flattening() -> Operation {
    Operation {
        id: "flatten-vol1".to_owned(),
        kind: OperationKind::Flatten,
        message: "copying the inherited data".to_owned(),
        node: None,
        cancellable: false,
        ..adding()
    }
}

fn placement_examples() -> [Example; 4] {
    let settings = ClusterSettings {
        placement: Placement::Auto,
        replace_after_seconds: 600,
        keep_deleted_seconds: 86_400,
        replicas: 3,
        auto_create: Some(false),
        default_size: Some(1 << 30),
        copy_rate: None,
    };
    let update = UpdateCluster {
        placement: Some(Placement::Auto),
        replace_after_seconds: Some(600),
        keep_deleted_seconds: Some(86_400),
        ..UpdateCluster::default()
    };
    let [kind, from, to, reason] = ["move", "nbd-1-1", "nbd-1-4", "balance"].map(str::to_owned);
    let action = PlannedAction { kind, shard: 0, from, to, reason, bytes: 64 << 20, running: true };
    let plan = Plan { map_version: 7, settings, actions: vec![action], obstacles: Vec::new() };
    let removing = Operation {
        id: "remove-nbd-1-1".to_owned(),
        kind: OperationKind::Remove,
        message: "node nbd-1-1 has 1 replica left".to_owned(),
        progress: None,
        ..draining()
    };
    let zone = UpdateNode { zone: "rack-a".to_owned() };
    [
        example("getPlan").gets(&plan),
        example("updateCluster").sends(&update).gets(&settings),
        example("updateNode").with("node", "nbd-1-1").sends(&zone).gets(&node()),
        example("removeNode").with("node", "nbd-1-1").gets(&removing),
    ]
}

fn restart_examples() -> [Example; 2] {
    let [machine, instance] = ["a", "8146019273"].map(str::to_owned);
    let [node, balancer, control] = [instance.as_str(), "5520871946", "3097466128"].map(|it| {
        Some(RunningProcess { instance: it.to_owned(), version: "0.2.0+a80df317".to_owned() })
    });
    let request = RestartMachine { machine: machine.clone(), instance, force: true };
    let status = RestartStatus {
        map_version: 7,
        machines: vec![MachineProcesses {
            machine,
            is_further_disk: false,
            node,
            balancer,
            control,
            refusal: None,
        }],
        skipped: Vec::new(),
        blockers: Vec::new(),
        small_shards: vec![0],
        outdated_clients: Vec::new(),
    };
    [
        example("getRestart").gets(&status),
        example("restartMachine").sends(&request).gets(&RestartOrdered { map_version: 8 }),
    ]
}

fn naming_examples() -> [Example; 4] {
    let (id, time) = (volume().id, timestamp().unwrap_or_default());
    let (kept_until, allocated) =
        (time::from_millis(1_769_947_200_123).unwrap_or_default(), Some(64 << 20));
    let deleted = DeletedVolume {
        volume: volume(),
        deleted: time,
        kept_until,
        allocated,
        snapshots: SNAPSHOTS,
    };
    let name = "vol2".to_owned();
    let renamed = Volume { name: name.clone(), ..volume() };
    let undelete = UndeleteVolume { name: Some(name.clone()) };
    [
        example("renameVolume").with("name", "vol1").sends(&RenameVolume { name }).gets(&renamed),
        example("listDeletedVolumes").gets(&page(deleted)),
        example("undeleteVolume").with("id", id.as_str()).sends(&undelete).gets(&renamed),
        example("purgeVolume").with("id", id),
    ]
}

fn history_examples() -> [Example; 5] {
    let time = timestamp().unwrap_or_default();
    let event = Event {
        id: "000649add5a4b0789e3779b97f4a7c15".to_owned(),
        time,
        kind: "node_down".to_owned(),
        warning: true,
        message: "node nbd-1-2 is down: nbd-1-1 gets no answer from it".to_owned(),
        node: Some("nbd-1-2".to_owned()),
        shard: None,
        volume: None,
        user: None,
    };
    let history = |used, resync_bytes_per_second| History {
        range: HistoryRange::Hour,
        step_seconds: 10,
        points: vec![HistoryPoint { time, io: recent(), used, resync_bytes_per_second }],
        missing_nodes: Vec::new(),
    };
    let [volumes, snapshots, deleted, log, other, free] =
        [140, 30, 10, 2, 10, 64].map(|gib| gib << 30);
    let (node, size, provisioned, days_until_full) =
        (node().node, 256 << 30, 300 << 30, Some(41.5));
    let capacity = Capacity {
        used: 180 << 30,
        usable: 244 << 30,
        provisioned,
        days_until_full,
        is_trend_unknown: false,
        nodes: vec![NodeCapacity {
            is_trend_unknown: false,
            node,
            size,
            volumes,
            snapshots,
            deleted,
            log,
            other,
            free,
            provisioned,
            days_until_full,
        }],
        largest: Vec::new(),
        missing_shards: Vec::new(),
        missing_nodes: Vec::new(),
    };
    [
        example("listEvents").gets(&Events { items: vec![event], ..Events::default() }),
        example("getHistory").with("range", "hour").gets(&history(Some(180 << 30), Some(0.0))),
        example("getVolumeHistory").with("name", "vol1").gets(&history(None, None)),
        example("getCapacity").gets(&capacity),
        example("getSupportBundle").gets(&"support-bundle/about.txt..."),
    ]
}

fn rollback() -> Example {
    let snapshot = "monday".to_owned();
    let volume = Volume { branch: Some("0000000000000004".to_owned()), ..volume() };
    let saved_as = Some("before-rollback-2026-01-31T12:00:00Z".to_owned());
    example("rollbackVolume")
        .with("name", "vol1")
        .sends(&RollbackVolume { snapshot, force: false, discard_current: false })
        .gets(&RolledBack { volume, saved_as, repeated: false })
}

const WRITER: &str = "5f0c1a7e9b3d4c6281e0a4d7c2b9f813";

fn begin_fill() -> Example {
    let (kind, source) = (FillKind::Restore, "9b1d6c0e4f7a42d38a5e0c7f1b2d4e68");
    let keep_as = Some("before-restore-2026-01-31T12:00:00.000Z".to_owned());
    let request =
        BeginFill { branch: Some(volume().id), keep_as, ..BeginFill::new(kind, WRITER, source) };
    let snapshot = Some("0000000000000002".to_owned());
    let fill = Some(Fill { kind, writer: WRITER.to_owned(), source: source.to_owned(), snapshot });
    example("beginFill").with("name", "vol1").sends(&request).gets(&Volume { fill, ..volume() })
}

fn writers() -> Writers {
    let id = session().writer_id;
    let holder = Writer { id, waiting: false, migratable: true, held: true, silent: false };
    Writers { writers: vec![holder] }
}

fn end_fill() -> Example {
    let request = EndFill { writer: WRITER.to_owned(), force: false, snapshot: None };
    example("endFill").with("name", "vol1").sends(&request).gets(&volume())
}

fn cancelled() -> Operation {
    Operation {
        state: OperationState::Ended,
        message: "replica 4 is not a member of shard 0".to_owned(),
        node: None,
        progress: None,
        cancellable: false,
        ..adding()
    }
}

fn renewal(operation: &'static str) -> Example {
    let pem = |label| format!("-----BEGIN {label}-----\nMIIB...\n-----END {label}-----\n");
    example(operation)
        .sends(&RenewCertificate { request: pem("CERTIFICATE REQUEST") })
        .gets(&RenewedCertificate { certificate: pem("CERTIFICATE") })
}

/// Returns one example for each operation.
pub(super) fn examples() -> Vec<Example> {
    let details = VolumeDetails {
        volume: volume(),
        allocated: 64 << 20,
        parent: None,
        sessions: 1,
        attached: Some(1),
        leader: shard().leader,
        schedule_overdue: None,
        keep_deleted_seconds: Some(86_400),
        holder: None,
        health: Some(HealthStatus::Ok),
        health_reason: None,
        writable: shard().writable,
        snapshots: SNAPSHOTS,
    };
    let listed = ListedVolume {
        volume: volume(),
        allocated: Some(64 << 20),
        parent: None,
        health: Some(HealthStatus::Ok),
        attached: Some(1),
        recent: recent(),
        snapshots: SNAPSHOTS,
    };
    let create = CreateVolume {
        name: "vol1".to_owned(),
        size: Some(1 << 30),
        description: "Scratch space".to_owned(),
        labels: labels(),
        source: None,
        snapshot_schedule: None,
        iops_limit: None,
        bandwidth_limit: None,
    };
    let update = json!({"description": "Ours", "labels": {"tier": "silver", "old": null}});
    let resize = ResizeVolume { size: 2 << 30, force: false };
    let search = Some("http://localhost:16686/search?service=nbd-replica".to_owned());
    let traced = Traced { requests: 10, sessions: 1, search };
    let writer_id = Some("5f0c1a7e9b3d4c6281e0a4d7c2b9f813".to_owned());
    let larger = Volume { size: 2 << 30, ..volume() };
    let new_node = "nbd-1-4".to_owned();
    let grpc = Some("10.0.0.4:7400".to_owned());
    let add = AddMember { node: new_node.clone(), grpc: grpc.clone() };
    let replace = ReplaceMember { node: new_node, grpc };
    let replacing = Operation {
        id: "replace-0-2-4".to_owned(),
        kind: OperationKind::Replace,
        message: "replica 4 is catching up to replace replica 2".to_owned(),
        ..adding()
    };
    let summary = Cluster {
        name: "demo".to_owned(),
        id: Some("5f0c2b7e9a1d4c38b6e07d21f4a9c853".to_owned()),
        id_pinned: true,
        id_conflict: None,
        id_advice: None,
        provisioned_percent: Some(1),
        version: "0.2.0".to_owned(),
        health: HealthStatus::Ok,
        shards: 1,
        nodes: 3,
        nodes_up: 3,
        volumes: 1,
        provisioned: 1 << 30,
        allocated: 64 << 20,
        sessions: 1,
        missing_shards: Vec::new(),
        cordoned: Vec::new(),
    };
    let healthy = ShardHealth {
        spare_voters: Some(1),
        copies: Some(ShardCopies { working: 3, wanted: 3 }),
        ..ShardHealth::new(0, HealthStatus::Ok, None)
    };
    let health = ClusterHealth {
        status: HealthStatus::Ok,
        shards: vec![healthy],
        warnings: vec![slow_disk()],
        copies: Vec::new(),
        never_backed_up: Some(2),
        disk_outages: Vec::new(),
        survives: Some("4 machines: survives the loss of one, and heals itself.".to_owned()),
    };
    let transfer = TransferLeadership { node: Some("nbd-1-2".to_owned()) };
    let volumes = |operation| example(operation).with("name", "vol1");
    let shards = |operation| example(operation).with("shard", 0);
    let nodes = |operation| example(operation).with("node", "nbd-1-1");
    let operations = |operation| example(operation).with("id", "add-0-4");
    let mut examples = vec![
        example("getCluster").gets(&summary),
        example("getClusterHealth").gets(&health),
        example("getNodeDiagnostics").with("node", "nbd-1-1").gets(&diagnostics()),
        example("checkStop").with("node", ["nbd-1-1"]).gets(&refused_stop()),
        example("getTlsStatus").gets(&tls_status()),
        example("getUpgrade").gets(&blocked_upgrade()),
        example("raiseFormatLevel").gets(&upgrade(2, Vec::new())),
        renewal("renewCertificate"),
        renewal("reissueCertificate"),
        example("listVolumes").with("sort", "-size").with("limit", 100).gets(&page(listed)),
        example("createVolume").with("Idempotency-Key", "7f2c1f0e").sends(&create).gets(&volume()),
        volumes("getVolume").gets(&details),
        volumes("updateVolume").sends(&update).gets(&volume()),
        rollback(),
        begin_fill(),
        end_fill(),
        volumes("flattenVolume").gets(&flattening()),
        volumes("resizeVolume").sends(&resize).gets(&larger),
        volumes("traceVolume").sends(&TraceVolume { requests: 10 }).gets(&traced),
        volumes("listWriters").gets(&writers()),
        volumes("fenceWriter")
            .with("id", session().writer_id)
            .gets(&Fenced { fenced: true, writer_id: session().writer_id }),
        volumes("fenceVolume").gets(&Fenced { fenced: true, writer_id }),
        volumes("deleteVolume").with("force", false),
        example("listSessions").with("volume", "vol1").gets(&page(session())),
        example("endSession").with("id", session().id).with("shard", 0),
        example("listShards").gets(&page(shard())),
        shards("getShard").gets(&shard()),
        shards("transferLeadership").sends(&transfer).gets(&shard()),
        shards("splitShard").gets(&Shard { shard: 1, parent: Some(0), ..shard() }),
        shards("giveUpShard")
            .sends(&GiveUpShard { lose_volumes: true, also_lost: Vec::new() })
            .gets(&shard()),
        shards("addMember").sends(&add).gets(&adding()),
        shards("removeMember").with("replica", 3),
        shards("replaceMember").with("replica", 2).sends(&replace).gets(&replacing),
        shards("getActivity").gets(&activity()),
        example("listActivity").gets(&page(activity())),
        example("getClusterActivity").gets(&cluster_activity()),
        example("listBalancers").gets(&page(balancer())),
        example("getAddresses").gets(&ClusterAddresses {
            nbd: Vec::from_iter(balancer().address),
            requires_tls: true,
            ..ClusterAddresses::default()
        }),
        example("listNodes").gets(&page(node())),
        nodes("getNode").gets(&node()),
        nodes("cordonNode").gets(&Node { cordoned: true, ..node() }),
        nodes("uncordonNode").gets(&node()),
        nodes("drainNode").gets(&draining()),
        example("listOperations").gets(&page(adding())),
        operations("getOperation").gets(&adding()),
        operations("cancelOperation").gets(&cancelled()),
        operations("watchOperation").gets(&event()),
    ];
    examples.extend(access::examples());
    examples.extend(jobs::examples());
    examples.extend(receivers::examples());
    examples.extend(snapshot_examples());
    examples.extend(repositories::examples());
    examples.extend(placement_examples());
    examples.extend(restart_examples());
    examples.extend(naming_examples());
    examples.extend(history_examples());
    examples
}
