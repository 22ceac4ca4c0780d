//! Control APIs that do not follow the access record, a full record, an unfinished change of the
//! CA, and clients whose certificates expire.

use nbd_api::access::{ControlProcess, RotationStep};
use nbd_api::{HealthWarning, WarningKind};

use super::{Overview, some_names, warning};

/// The advice for a process whose revocation list is older than that of the record.
pub(super) const FOLLOW_MAP: &str = "it takes the list from the cluster within seconds; if not, \
    check its log and its link to the nodes";

const RENEW_JOINED: &str = "run `nbdctl health` there as the user who has joined, also \
    after the expiry; if it is gone, run `nbdctl ca revoke NAME`";

const RENEW_ISSUED: &str = "run `nbdctl ca renew NAME` on the machine that has issued it, and \
    copy its TLS directory again; if it is unused, run `nbdctl ca revoke NAME`";

/// What health needs of the access record.
#[derive(Debug)]
pub struct AccessView {
    pub revocation_number: u64,
    pub rotation: RotationStep,
    /// Whether `nbd-kube` renews the certificates of the processes.
    pub has_bundle: bool,
    pub is_almost_full: bool,
    /// The clients and admins whose certificates expire soon, each with whether it has joined.
    pub expiring_clients: Vec<(String, bool)>,
    /// The machines that `init` or `join` has set up, with the answers of their control APIs.
    pub machines: Vec<(String, Result<ControlProcess, String>)>,
}

impl Overview {
    /// Whether `init` or `join` has set up the node or load balancer of this name.
    pub(crate) fn is_enrolled(&self, name: &str) -> bool {
        let name = self.machines.owner_of(name).unwrap_or(name);
        self.access.iter().flat_map(|it| &it.machines).any(|(machine, _)| machine == name)
    }
}

/// The warning about a process that keeps CAs or revocations in memory. `error` names the file.
pub(super) fn not_stored(node: Option<&str>, who: &str, error: &str) -> HealthWarning {
    let message = format!("{who} cannot store the cluster's CAs and revocations: {error}");
    let advice = "free space on the disk of that file, or make its directory writable; until \
                  then, revocations hold in memory, and a change of the CA waits";
    warning(WarningKind::RevocationsNotStored, node, message, advice.to_owned())
}

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let Some(access) = &overview.access else { return Vec::new() };
    let mut warnings = Vec::new();
    for (machine, answer) in &access.machines {
        let store_error = answer.as_ref().ok().and_then(|process| process.store_error.as_deref());
        let who = format!("the control API of {machine}");
        warnings.extend(store_error.map(|error| not_stored(Some(machine), &who, error)));
        let mut warn = |kind: WarningKind, problem: &str, advice: &str| {
            let message = format!("{who} {problem}");
            warnings.push(warning(kind, Some(machine), message, advice.to_owned()));
        };
        match answer {
            Ok(process) => {
                let is_old = process.revocation_number.max(1) < access.revocation_number;
                if is_old && store_error.is_none() {
                    let problem = "has an old revocation list, and may admit revoked keys";
                    warn(WarningKind::RevocationsOutdated, problem, FOLLOW_MAP);
                }
                if !process.has_ca_keys {
                    let advice = "it fetches the key from another control API: start all of them, \
                                  and check its log";
                    warn(WarningKind::CaKeyMissing, "lacks a key of the CA", advice);
                }
            }
            Err(reason) => {
                let advice = match overview.is_machine_up(machine) {
                    Some(true) => "start it, or check its log, the firewall and the MTU".to_owned(),
                    // Health already names a machine that is down.
                    Some(false) => continue,
                    // The access record follows a removal a moment later.
                    None if overview.has_left(machine) => continue,
                    None => format!(
                        "the machine has no node either: repeat `nbdctl join` there, or run \
                         `nbdctl ca revoke {machine}`"
                    ),
                };
                warn(WarningKind::ControlSilent, &format!("does not answer: {reason}"), &advice);
            }
        }
    }
    if access.rotation != RotationStep::None {
        let message = "a change of the CA is unfinished, so the old CA is still trusted".to_owned();
        let advice = "continue it with `nbdctl ca rotate`, which names who is missing".to_owned();
        warnings.push(warning(WarningKind::RotationUnfinished, None, message, advice));
    }
    if access.is_almost_full {
        let message = "the record of certificates and tokens is over 80 % full".to_owned();
        let advice = "a full record refuses new clients: find unused ones with `nbdctl ca list`, \
                      and run `nbdctl ca revoke`. Most of their room returns when they expire";
        warnings.push(warning(WarningKind::AccessRecordFull, None, message, advice.to_owned()));
    }
    for (has_joined, advice) in [(true, RENEW_JOINED), (false, RENEW_ISSUED)] {
        let clients = access.expiring_clients.iter().filter(|(_, it)| *it == has_joined);
        let names = Vec::from_iter(clients.map(|(name, _)| name.as_str()));
        warnings.extend(expiring(&names, advice));
    }
    warnings
}

fn expiring(names: &[&str], advice: &str) -> Option<HealthWarning> {
    let who = some_names(names)?;
    let message = format!("the client certificate of {who} expires soon, or has expired");
    Some(warning(WarningKind::CertificateExpires, None, message, advice.to_owned()))
}

#[cfg(test)]
mod tests {
    use nbd_model::ClusterMap;
    use nbd_model::cluster_map::MapAccess;
    use nbd_rpc::v1;

    use super::super::tests::{messages, overview};
    use super::*;

    fn process(revocation_number: u64, has_ca_keys: bool) -> ControlProcess {
        let [version, instance, serial] = [""; 3].map(str::to_owned);
        ControlProcess {
            version,
            instance,
            map_version: 1,
            revocation_number,
            serial,
            has_ca_keys,
            store_error: None,
        }
    }

    #[test]
    fn each_control_api_that_lags_is_named_unless_its_machine_is_down() {
        let mut overview = overview([None, None, None, None]);
        overview.nodes.get_mut("n4").unwrap().answer = Err("refused".to_owned());
        let silent = || Err("refused".to_owned());
        let answers = [Ok(process(3, true)), Ok(process(2, false)), silent(), silent()];
        let machines = overview.nodes.keys().cloned().zip(answers).collect();
        let rotation = RotationStep::Trust;
        overview.access = Some(AccessView {
            revocation_number: 3,
            rotation,
            has_bundle: false,
            is_almost_full: true,
            expiring_clients: (1..=7).map(|n| (format!("c{n}"), n < 7)).collect(),
            machines,
        });
        assert_eq!(
            messages(&overview),
            [
                "the control API of n2 has an old revocation list, and may admit revoked keys",
                "the control API of n2 lacks a key of the CA",
                "the control API of n3 does not answer: refused",
                "a change of the CA is unfinished, so the old CA is still trusted",
                "the record of certificates and tokens is over 80 % full",
                "the client certificate of c1, c2, c3, c4, c5 and 1 more expires soon, or has \
                 expired",
                "the client certificate of c7 expires soon, or has expired",
            ]
        );
    }

    #[test]
    fn the_control_api_of_a_removed_machine_may_be_silent() {
        let mut overview = overview([None]);
        overview.access = Some(AccessView {
            revocation_number: 1,
            rotation: RotationStep::None,
            has_bundle: false,
            is_almost_full: false,
            expiring_clients: Vec::new(),
            machines: vec![("gone".to_owned(), Err("refused".to_owned()))],
        });
        assert_eq!(warnings(&overview).len(), 1);
        let access = Some(MapAccess::default().into());
        let removed = vec![("gone".parse().unwrap(), 1)];
        overview.map = Some(ClusterMap { removed, access, ..<_>::default() }.into());
        assert_eq!(warnings(&overview), []);
    }

    #[test]
    fn a_list_is_old_even_if_no_process_has_that_of_the_record() {
        let mut overview = overview([None]);
        let tls =
            v1::TlsStatus { expires_ms: u64::MAX, revocation_number: Some(2), ..<_>::default() };
        overview.own_tls = Some(tls);
        assert_eq!(overview.warnings(), []);
        let (rotation, machines) = (RotationStep::None, Vec::new());
        overview.access = Some(AccessView {
            revocation_number: 3,
            rotation,
            has_bundle: false,
            is_almost_full: false,
            expiring_clients: Vec::new(),
            machines,
        });
        assert_eq!(overview.warnings()[0].advice, FOLLOW_MAP);
    }
}
