//! Keeps the order to restart at the leader of shard 0, so that one machine restarts at a time.

use std::sync::Arc;

use nbd_map::restart::has_expired;
use nbd_model::cluster_map::{REFUSAL_BYTES_MAX, RestartOrder, RestartStage};
use nbd_model::{ClusterMap, FormatLevel};
use nbd_rpc::identity::node_name;
use nbd_rpc::v1;
use tonic::Status;

use super::check::running_instance;
use crate::map::{MapEditor, no_map};

/// Writes an order into the map, and returns the map's version. Safe to repeat.
pub(crate) async fn place(
    editor: &MapEditor,
    request: v1::OrderRestartRequest,
) -> Result<u64, Status> {
    let v1::OrderRestartRequest { machine, node, balancer, control, expires_ms, force, .. } =
        request;
    let (machine, stage) = (node_name(&machine)?, RestartStage::Ordered);
    let order = RestartOrder { machine, node, balancer, control, expires_ms, force, stage };
    editor.require_level(FormatLevel::HEALING, "a restart needs")?;
    editor.publish();
    let before = editor.live.map().ok_or_else(no_map)?;
    let mut ended = None;
    if let Some(last) = before.restart.as_deref().filter(|last| is_open(last)) {
        let running = running_instance(editor, &last.machine).await;
        ended = running.is_some_and(|it| it != last.node).then_some(last.node);
    }
    editor.update(|map| replace(map, order, ended)).await
}

/// Fails unless the map has the order, and the node has not refused it before.
pub(crate) fn record_answer(
    map: &mut ClusterMap,
    answer: v1::AnswerRestartRequest,
) -> Result<(), Status> {
    let order = map.restart.as_mut().filter(|order| {
        order.machine.as_str() == answer.machine
            && (order.node, order.expires_ms) == (answer.node, answer.expires_ms)
            && !matches!(order.stage, RestartStage::Refused(_))
    });
    let order = order.ok_or_else(|| Status::failed_precondition("the order no longer holds"))?;
    Arc::make_mut(order).stage = answer.refusal.map_or(RestartStage::Accepted, |why| {
        RestartStage::Refused(why.chars().filter(char::is_ascii).take(REFUSAL_BYTES_MAX).collect())
    });
    Ok(())
}

/// `ended` is the instance of a node whose successor is known to run.
fn replace(map: &mut ClusterMap, order: RestartOrder, ended: Option<u64>) -> Result<(), Status> {
    if !map.nodes.contains_key(&order.machine) {
        return Err(Status::not_found(format!("the cluster has no node {}", order.machine)));
    }
    if let Some(last) = map.restart.as_deref() {
        if last.node == order.node && (is_open(last) || last.expires_ms == order.expires_ms) {
            return Ok(());
        }
        if is_open(last) && ended != Some(last.node) && map.nodes.contains_key(&last.machine) {
            return Err(Status::failed_precondition(format!(
                "machine {0} is restarting: wait for it, or run `nbdctl node remove {0}`; for a \
                 single disk, run `nbdctl disk rm {0}`",
                last.machine
            )));
        }
    }
    map.restart = Some(order.into());
    Ok(())
}

/// Whether the order can make its node stop. No clock ends an order that the node has accepted.
fn is_open(order: &RestartOrder) -> bool {
    match order.stage {
        RestartStage::Ordered => !has_expired(order),
        RestartStage::Accepted => true,
        RestartStage::Refused(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::{MapNode, ReplicaAddresses};

    use super::*;

    const EXPIRED: u64 = 1;
    const VALID: u64 = u64::MAX;

    fn order(node: u64, expires_ms: u64) -> RestartOrder {
        let (machine, stage) = (format!("n{node}").parse().unwrap(), RestartStage::Ordered);
        RestartOrder { machine, node, balancer: 0, control: 0, expires_ms, force: false, stage }
    }

    /// A map of two nodes, with an order for the first.
    fn ordered(expires_ms: u64) -> ClusterMap {
        let [nbd, grpc, http] = ["h:1", "h:2", "h:3"].map(str::to_owned);
        let node = MapNode::new(1, ReplicaAddresses { nbd, grpc, http }, "z".parse().unwrap());
        let nodes = [1, 2].map(|n| (order(n, VALID).machine, node.clone())).into();
        ClusterMap { nodes, restart: Some(order(1, expires_ms).into()), ..ClusterMap::default() }
    }

    fn answer(expires_ms: u64, refusal: Option<&str>) -> v1::AnswerRestartRequest {
        let (machine, refusal) = ("n1".to_owned(), refusal.map(str::to_owned));
        v1::AnswerRestartRequest { to: None, machine, node: 1, expires_ms, refusal }
    }

    #[test]
    fn the_next_machine_waits_until_the_last_one_has_returned() {
        assert!(replace(&mut ordered(VALID), order(2, VALID), None).is_err());
        let mut map = ordered(EXPIRED);
        record_answer(&mut map, answer(EXPIRED, None)).unwrap();
        let accepted = map.clone();
        replace(&mut map, order(1, VALID), None).unwrap();
        assert!(replace(&mut map, order(2, VALID), None).is_err());
        assert_eq!(map, accepted);
        replace(&mut map, order(2, VALID), Some(1)).unwrap();
        assert_eq!(map.restart.unwrap().node, 2);
    }

    #[test]
    fn a_replaced_or_refused_order_cannot_be_accepted() {
        let mut map = ordered(EXPIRED);
        replace(&mut map, order(2, VALID), None).unwrap();
        assert!(record_answer(&mut map, answer(EXPIRED, None)).is_err());

        let mut map = ordered(VALID);
        record_answer(&mut map, answer(VALID, Some("n2 is down"))).unwrap();
        replace(&mut map, order(1, VALID), None).unwrap();
        assert!(record_answer(&mut map, answer(VALID, None)).is_err());
        replace(&mut map, order(2, VALID), None).unwrap();
    }
}
