//! The operation that flattens a volume.

use nbd_api::operation::ProgressUnit;
use nbd_api::{Operation, OperationKind, OperationState, Progress};
use nbd_model::ShardId;
use nbd_rpc::v1::{self, FlattenWait};

use super::OperationId;

/// The operation of a flatten that has not ended.
pub fn running(shard: ShardId, flatten: &v1::Flatten) -> Operation {
    let message = match flatten.wait() {
        FlattenWait::Space => "a replica lacks disk space: the copy continues when you free some",
        FlattenWait::Resync => "waiting until a replica has finished its resync",
        FlattenWait::Metadata => "the leader cannot read the parent's metadata: see its log",
        FlattenWait::Unspecified if flatten.bytes_total.is_none() => "counting the inherited data",
        FlattenWait::Unspecified => "copying the inherited data",
    };
    let progress = flatten.bytes_total.map(|total| Progress {
        done: flatten.bytes_done.min(total),
        total,
        unit: ProgressUnit::Bytes,
        seconds_left: None,
    });
    let operation = operation(&flatten.volume, Some(shard), OperationState::Running, message);
    Operation { progress, ..operation }
}

/// The operation of the volume `name`, which has this parent.
pub fn of_volume(shard: ShardId, name: &str, parent: Option<&v1::VolumeParent>) -> Operation {
    let (state, message) = match parent.map(|parent| &parent.flatten) {
        Some(Some(flatten)) => return running(shard, flatten),
        Some(None) => {
            (OperationState::Ended, "the volume has a parent, and is not being flattened")
        }
        None => (OperationState::Done, "the volume has no parent"),
    };
    operation(name, Some(shard), state, message)
}

/// The operation of a volume that does not exist.
pub fn of_missing_volume(name: &str) -> Operation {
    operation(name, None, OperationState::Ended, "the volume does not exist")
}

fn operation(
    volume: &str,
    shard: Option<ShardId>,
    state: OperationState,
    message: &str,
) -> Operation {
    Operation {
        id: OperationId::Flatten { volume: volume.to_owned() }.to_string(),
        kind: OperationKind::Flatten,
        state,
        message: message.to_owned(),
        shard: shard.map(|shard| shard.0),
        node: None,
        progress: None,
        cancellable: false,
        reason: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_follows_from_the_parent() {
        let of = |parent: Option<Option<v1::Flatten>>| {
            let parent = parent.map(|flatten| v1::VolumeParent { flatten, ..Default::default() });
            of_volume(ShardId(0), "a-1", parent.as_ref())
        };
        assert_eq!(of(None).state, OperationState::Done);
        assert_eq!(of(Some(None)).state, OperationState::Ended);
        let (volume, wait) = ("a-1".to_owned(), FlattenWait::Space.into());
        let stuck = v1::Flatten { volume, bytes_done: 3, bytes_total: Some(8), wait };
        let stuck = of(Some(Some(stuck)));
        assert_eq!(stuck.state, OperationState::Running);
        assert_eq!(stuck.id.parse(), Ok(OperationId::Flatten { volume: "a-1".to_owned() }));
        assert!(stuck.message.contains("lacks disk space"), "{}", stuck.message);
        assert_eq!(stuck.progress.map(|progress| (progress.done, progress.total)), Some((3, 8)));
    }
}
