//! The examples for repositories and restores.

use nbd_api::enrolment::Secret;
use nbd_api::operation::{Operation, OperationKind, OperationState};
use nbd_api::repository::*;

use super::{Example, example, page, timestamp};

const ID: &str = "5fd8b5ed7008119bd3f5a43a8b00a211";

pub(super) fn examples() -> [Example; 8] {
    let (taken, size) = (timestamp().unwrap_or_default(), 1 << 30);
    let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
    let add = AddRepository {
        name: "offsite".into(),
        location: "s3://bucket/prod".into(),
        key: Some(Secret("...".into())),
        variables: keys.map(|name| (name.to_owned(), Secret("...".into()))).into(),
        ca_certificates: None,
        replace: false,
        create: false,
    };
    let access = RepositoryAccess {
        location: add.location.clone(),
        id: ID.into(),
        key: Secret("...".into()),
        variables: add.variables.clone(),
        ca_certificates: None,
    };
    let repository = Repository {
        name: add.name.clone(),
        location: add.location.clone(),
        id: ID.into(),
        reached_by: vec!["a".into(), "b".into()],
        warnings: Vec::new(),
        created: false,
    };
    let restore = RestoreVolume { volume: "db".into(), ..RestoreVolume::default() };
    let operation = Operation {
        id: "restore-9c1d4e7a2b605e1f".into(),
        kind: OperationKind::Restore,
        state: OperationState::Running,
        message: "restoring db from the backup of 2026-01-31T12:00:00Z in offsite".into(),
        shard: None,
        node: None,
        progress: None,
        cancellable: true,
        reason: None,
    };
    let volume = BackedUpVolume { volume: "db".into(), last_backup: taken, size };
    let backup = Backup { id: ID.into(), volume: "db".into(), taken, group: None, size };
    let start = StartBackup { volumes: vec!["db".into()], ..StartBackup::default() };
    let started = Operation {
        id: "backup-now.9c1d4e7a2b605e1f".into(),
        kind: OperationKind::Backup,
        message: "backing up db to offsite".into(),
        ..operation.clone()
    };
    let named = |operation| example(operation).with("name", "offsite");
    [
        example("addRepository").sends(&add).gets(&repository),
        example("listRepositories").gets(&page(repository)),
        named("getRepositoryAccess").gets(&access),
        named("removeRepository"),
        named("listBackedUpVolumes").gets(&page(volume)),
        named("listBackups").with("volume", "db").gets(&page(backup)),
        named("startBackup").sends(&start).gets(&started),
        named("restoreVolume").sends(&restore).gets(&operation),
    ]
}
