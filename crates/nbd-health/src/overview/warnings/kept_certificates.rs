//! Clients that keep one certificate for their whole life, and could not reconnect with it.

use std::collections::BTreeSet;

use nbd_api::{HealthWarning, WarningKind};
use nbd_rpc::v1;

use super::{some_names, warning};
use crate::overview::Overview;

const ADVICE: &str = "restart or migrate its virtual machine, or restart the program; a disk at \
                      the local socket of `nbdctl qemu-disk` needs no certificate";

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let kinds = [
        (true, "cannot reconnect: its certificate has expired, or its CA was replaced"),
        (false, "keeps a certificate that expires soon, and cannot reconnect after that"),
    ];
    Vec::from_iter(kinds.into_iter().filter_map(|(is_refused, problem)| {
        let volumes = overview.volumes_of_outdated_clients(is_refused, |_| true);
        let message = format!("the client of volume {} {problem}", some_names(&volumes)?);
        Some(warning(WarningKind::ClientCannotReconnect, None, message, ADVICE.to_owned()))
    }))
}

impl Overview {
    /// Looks at the nodes and load balancers whose names pass `is_server`.
    pub(in crate::overview) fn volumes_of_outdated_clients(
        &self,
        is_refused: bool,
        is_server: impl Fn(&str) -> bool,
    ) -> Vec<&str> {
        let nodes = self.reports().map(|(name, reply)| (name, &reply.tls));
        let balancers = self.reports().flat_map(|(_, reply)| &reply.balancers);
        let servers = nodes.chain(balancers.map(|it| (it.name.as_str(), &it.tls)));
        let warnings = servers
            .filter_map(|(name, tls)| tls.as_ref().filter(|_| is_server(name))?.warnings.as_ref());
        let clients = warnings.flat_map(|it: &v1::TlsWarnings| &it.outdated_clients);
        let volumes = clients.filter(|it| it.refused == is_refused).map(|it| it.volume.as_str());
        Vec::from_iter(BTreeSet::from_iter(volumes))
    }
}
