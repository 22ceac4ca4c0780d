//! Finds nodes that would accept a plain disk, although others refuse one.

use nbd_api::{HealthWarning, WarningKind};

use super::{Overview, warning};

/// A node of an earlier release counts too, because it cannot refuse a disk.
pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    if !overview.reports().any(|(_, reply)| reply.requires_encrypted_disk) {
        return Vec::new();
    }
    let mut warnings = Vec::new();
    for (node, reply) in overview.reports().filter(|(_, reply)| !reply.requires_encrypted_disk) {
        let message = format!("{node} does not require an encrypted disk, but other nodes do");
        let advice = match reply.disk_encrypted {
            Some(true) => "start it with --require-encrypted-disk",
            _ => "give it an encrypted disk, and start it with --require-encrypted-disk",
        };
        warnings.push(warning(
            WarningKind::DiskEncryptionMixed,
            Some(node),
            message,
            advice.to_owned(),
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::super::tests::{messages, overview};

    #[test]
    fn only_a_mix_of_nodes_gets_a_warning() {
        let mut overview = overview([None, None]);
        let mixed = ["n2 does not require an encrypted disk, but other nodes do"];
        for (node, expected) in [("n1", &mixed[..]), ("n2", &[])] {
            let reply = overview.nodes.get_mut(node).unwrap().answer.as_mut().unwrap();
            (reply.requires_encrypted_disk, reply.disk_encrypted) = (true, Some(true));
            assert_eq!(messages(&overview), expected);
            assert_eq!(overview.node(node).unwrap().encrypted, Some(true));
        }
    }
}
