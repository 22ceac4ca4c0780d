//! Nodes.

use nbd_api::{Node, NodeDiagnostics, Operation, StopCheck, UpdateNode};

use super::List;
use crate::{Request, Url};

pub fn nodes() -> List<Node> {
    Request::get(Url::new("/nodes"))
}

pub fn node(name: &str) -> Request<Node> {
    Request::get(url(name))
}

pub fn node_diagnostics(name: &str) -> Request<NodeDiagnostics> {
    Request::get(url(name).then("diagnostics"))
}

pub fn update_node(name: &str, body: &UpdateNode) -> Request<Node> {
    Request::patch(url(name), body)
}

pub fn set_cordon(name: &str, is_cordoned: bool) -> Request<Node> {
    Request::post_empty(url(name).then(if is_cordoned { "cordon" } else { "uncordon" }))
}

pub fn drain_node(name: &str) -> Request<Operation> {
    Request::post_empty(url(name).then("drain"))
}

pub fn remove_node(name: &str) -> Request<Operation> {
    Request::delete(url(name))
}

pub fn ok_to_stop(names: &[String]) -> Request<StopCheck> {
    let url = Url::new("/cluster/ok-to-stop");
    Request::get(names.iter().fold(url, |url, name| url.with("node", name)))
}

fn url(name: &str) -> Url {
    Url::new("/nodes").then(name)
}
