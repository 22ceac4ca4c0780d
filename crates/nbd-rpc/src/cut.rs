//! Converts the messages of a cut, which takes snapshots of several volumes at one instant.

use std::time::Duration;

use nbd_model::cut::{Call, Cut, CutId, CutOrder, CutSnapshot, CutState, Reply, TakeCut};
use nbd_model::input::Input;
use nbd_model::limits::SNAPSHOT_VOLUMES_MAX;
use nbd_model::{CommandError, Rejection, VolumeId};

use crate::v1::step_cut_request::Call as WireCall;
use crate::{origin_from_wire, v1};

/// The request for `call`, without its target.
///
/// # Errors
/// If the name, the labels or the volumes of a take are invalid.
pub fn call_to_wire(call: &Call) -> Result<v1::StepCutRequest, CommandError> {
    let (call, hold_ms) = match call {
        Call::Ask(take) => (WireCall::Ask(take.encode()?), 0),
        Call::Take(take, hold) => {
            (WireCall::Take(take.encode()?), u32::try_from(hold.as_millis()).unwrap_or(u32::MAX))
        }
        Call::Step(order) => (WireCall::Step(order.encode()), 0),
        Call::LookUp(cut, volumes) => {
            let volumes = volumes.iter().map(|volume| volume.0).collect();
            (WireCall::LookUp(v1::CutLookUp { cut: cut.get(), volumes }), 0)
        }
    };
    Ok(v1::StepCutRequest { target: None, call: Some(call), hold_ms })
}

/// Returns `None` if the request is malformed.
#[must_use]
pub fn call_from_wire(request: &v1::StepCutRequest) -> Option<Call> {
    let hold = Duration::from_millis(request.hold_ms.into());
    match request.call.as_ref()? {
        WireCall::Ask(command) => TakeCut::from_command(command).map(Call::Ask),
        WireCall::Take(command) => Some(Call::Take(TakeCut::from_command(command)?, hold)),
        WireCall::Step(command) => CutOrder::from_command(command).map(Call::Step),
        WireCall::LookUp(v1::CutLookUp { cut, volumes }) => {
            let (cut, ids) = (CutId::new(*cut)?, volumes.iter().copied().map(VolumeId));
            let fits = (1..=SNAPSHOT_VOLUMES_MAX).contains(&volumes.len());
            fits.then(|| Call::LookUp(cut, ids.collect()))
        }
    }
}

/// The message for `reply`, without the names and details that only the leader knows.
#[must_use]
pub fn reply_to_wire(reply: &Reply) -> v1::StepCutReply {
    let refusal = |volume: &VolumeId, rejection| {
        Some(v1::CutRefusal { volume: volume.0, volume_name: String::new(), rejection })
    };
    let mut wire = v1::StepCutReply::default();
    match reply {
        Reply::Snapshots(all) => wire.snapshots.extend(all.iter().map(snapshot_to_wire)),
        Reply::Moved(all) => wire.moved.extend(
            all.iter().map(|&(id, to)| v1::MovedVolume { volume: id.0, to: Some(to.into()) }),
        ),
        Reply::NameTaken(volume) => wire.refusal = refusal(volume, None),
        Reply::Refused(volume, why) => wire.refusal = refusal(volume, Some(*why as u32)),
    }
    wire
}

/// Returns `None` if the reply is malformed.
#[must_use]
pub fn reply_from_wire(wire: &v1::StepCutReply) -> Option<Reply> {
    if let Some(refusal) = &wire.refusal {
        let volume = VolumeId(refusal.volume);
        let Some(code) = refusal.rejection else { return Some(Reply::NameTaken(volume)) };
        return Some(Reply::Refused(volume, Rejection::from_u8(code.try_into().ok()?)?));
    }
    if !wire.moved.is_empty() {
        let moved = |it: &v1::MovedVolume| Some((VolumeId(it.volume), origin_from_wire(it.to?)?));
        return wire.moved.iter().map(moved).collect::<Option<_>>().map(Reply::Moved);
    }
    wire.snapshots.iter().map(snapshot_from_wire).collect::<Option<_>>().map(Reply::Snapshots)
}

fn snapshot_to_wire(snapshot: &CutSnapshot) -> v1::CutSnapshot {
    v1::CutSnapshot {
        id: snapshot.id.0,
        volume: snapshot.volume.0,
        cut: snapshot.cut.to_bytes().into(),
        state: snapshot.state as u32,
        fingerprint: snapshot.fingerprint,
    }
}

fn snapshot_from_wire(wire: &v1::CutSnapshot) -> Option<CutSnapshot> {
    Some(CutSnapshot {
        id: VolumeId(wire.id),
        volume: VolumeId(wire.volume),
        cut: Cut::decode(&mut Input(&wire.cut))?,
        state: CutState::from_u8(wire.state.try_into().ok()?)?,
        fingerprint: wire.fingerprint,
    })
}

#[cfg(test)]
mod tests {
    use nbd_model::cut::{CutStep, HOLD_MAX};
    use nbd_model::{Labels, ShardId, ShardOrigin, encode_create_volume};

    use super::*;

    const VOLUME: VolumeId = VolumeId(3);

    fn cut() -> Cut {
        Cut { id: CutId::new(9).unwrap(), size: 2, first: VOLUME, first_shard: ShardId(1) }
    }

    #[test]
    fn calls_round_trip() {
        let (cut, volumes, name, labels) = (cut(), vec![VOLUME], "s".to_owned(), Labels::new());
        let take = TakeCut { cut, volumes, name, labels, key: 4, fingerprint: 5, now_ms: 6 };
        let snapshots = vec![(VOLUME, VolumeId(7))];
        for call in [
            Call::Ask(take.clone()),
            Call::Take(take, HOLD_MAX),
            Call::Step(CutOrder { step: CutStep::Check, cut: cut.id, snapshots }),
            Call::LookUp(cut.id, vec![VOLUME]),
        ] {
            assert_eq!(call_from_wire(&call_to_wire(&call).unwrap()), Some(call));
        }
    }

    #[test]
    fn other_commands_and_bad_look_ups_are_malformed() {
        let other = || encode_create_volume("v", 4096, "").unwrap();
        let look_up = |cut, len| WireCall::LookUp(v1::CutLookUp { cut, volumes: vec![1; len] });
        let commands = [WireCall::Ask(other()), WireCall::Take(other()), WireCall::Step(other())];
        for call in commands.into_iter().chain([look_up(0, 1), look_up(1, 0), look_up(1, 65)]) {
            let request = v1::StepCutRequest { call: Some(call), ..Default::default() };
            assert_eq!(call_from_wire(&request), None);
        }
    }

    #[test]
    fn replies_round_trip() {
        let (id, state) = (VolumeId(7), CutState::Checked);
        let snapshot = CutSnapshot { id, volume: VOLUME, cut: cut(), state, fingerprint: 5 };
        let [shard, parent, root] = [4, 0, 0].map(ShardId);
        let to = ShardOrigin { shard, parent, root, first_hash: 1 << 63, last_hash: u64::MAX };
        for reply in [
            Reply::Snapshots(Vec::new()),
            Reply::Snapshots(vec![snapshot]),
            Reply::Moved(vec![(VOLUME, to)]),
            Reply::NameTaken(VOLUME),
            Reply::Refused(VOLUME, Rejection::Busy),
        ] {
            assert_eq!(reply_from_wire(&reply_to_wire(&reply)), Some(reply));
        }
    }
}
