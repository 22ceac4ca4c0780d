//! A machine has four holders: `NAME`, `lb.NAME`, `control.NAME` and `root.NAME`. Each further disk
//! adds one. `NAME` is that of the first disk, so it can be revoked while the machine stays.

use std::collections::{BTreeMap, BTreeSet};

use nbd_api::enrolment::NewMachine;
use nbd_planted::{Fault, is_planted};

use super::AccessRecord;
use crate::names::{self, invalid};
use crate::record::Holder;
use crate::{Addresses, BALANCER, CONTROL, Error, Role};

/// The directory of the admin's certificate on each machine.
pub const ROOT: &str = "root";

pub(crate) const MACHINE_ROLES: [Role; 4] =
    [Role::Node, Role::Balancer, Role::Control, Role::Admin];

/// Each host stands in the record three times.
const HOSTS_MAX: usize = 16;

/// Fails unless certificates and paths can contain the name and the hosts.
pub fn check_machine(machine: &NewMachine) -> Result<(), Error> {
    check_name(&machine.name)?;
    if let Some(surplus) = machine.hosts.get(HOSTS_MAX) {
        return Err(invalid("host", surplus)("a machine has at most 16 hosts"));
    }
    for address in [&machine.nbd, &machine.api] {
        let host = address.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
        names::canonical_host(
            host.ok_or("it lacks a port").map_err(invalid("address", address))?.0,
        )?;
    }
    machine.hosts.iter().try_for_each(|host| names::canonical_host(host).map(drop))
}

pub(super) fn check_name(machine: &str) -> Result<(), Error> {
    check_unreserved(machine)?;
    MACHINE_ROLES.iter().try_for_each(|role| names::check_holder(&holder_name(*role, machine)))
}

pub(crate) fn check_unreserved(name: &str) -> Result<(), Error> {
    if [ROOT, BALANCER, CONTROL].iter().any(|it| it.eq_ignore_ascii_case(name)) {
        return Err(invalid("name", name)("a TLS directory of each machine has this name"));
    }
    Ok(())
}

pub(super) fn holder_name(role: Role, machine: &str) -> String {
    match role {
        Role::Node => machine.to_owned(),
        Role::Balancer => format!("lb.{machine}"),
        _ => format!("{}.{machine}", machine_directory(role, machine)),
    }
}

/// The systemd units know these names.
pub(crate) const fn machine_directory(role: Role, machine: &str) -> &str {
    match role {
        Role::Node => machine,
        Role::Balancer => BALANCER,
        Role::Control => CONTROL,
        Role::Admin | Role::Client => ROOT,
    }
}

impl AccessRecord {
    /// The machines that `init` or `join` has set up, and that are not revoked.
    #[must_use]
    pub fn machines(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let machines = self.valid(Role::Node).filter_map(Holder::machine);
        machines.filter(|machine| seen.insert(*machine)).map(str::to_owned).collect()
    }

    /// The machine of each node that `init`, `join` or `disk add` has set up, also of revoked ones.
    #[must_use]
    pub fn machines_of_nodes(&self) -> BTreeMap<String, String> {
        let nodes = self.0.holders.iter().filter(|holder| holder.role == Role::Node);
        nodes.filter_map(|it| Some((it.name.clone(), it.machine()?.to_owned()))).collect()
    }

    /// The name of each such machine, with the address of its control API.
    #[must_use]
    pub fn control_apis(&self) -> Vec<(String, String)> {
        self.listeners(Role::Control).collect()
    }

    #[must_use]
    pub fn addresses(&self) -> Addresses {
        let [mut api, nbd] = [Role::Control, Role::Balancer]
            .map(|role| Vec::from_iter(self.listeners(role).map(|(_, address)| address)));
        if self.has_unlisted(Role::Control) {
            api.extend_from_slice(&self.shared().adopted_api);
        }
        Addresses { api, nbd }
    }

    /// Whether processes with this role were set up with files, so that their address is unknown.
    #[must_use]
    pub fn has_unlisted(&self, role: Role) -> bool {
        self.valid(role).any(|holder| holder.enrolment.is_none())
    }

    /// Revokes the nodes that have left since the last call, and returns their names. Each item is
    /// a removed node's name, its data directory, and whether that name is still out of the map.
    ///
    /// A successor gets its certificates before it enters the map, so a removal counts only once.
    pub fn note_removals<'a>(
        &mut self,
        removed: impl Iterator<Item = (&'a str, u128, bool)>,
    ) -> Vec<String> {
        self.note_removals_beside(removed, &[])
    }

    /// Like [`Self::note_removals`], but a machine with one of the `remaining` nodes stays valid.
    pub fn note_removals_beside<'a>(
        &mut self,
        removed: impl Iterator<Item = (&'a str, u128, bool)>,
        remaining: &[&str],
    ) -> Vec<String> {
        let (known, mut revoked) = (std::mem::take(&mut self.shared_mut().removals), Vec::new());
        for (name, directory, is_out) in removed {
            let mark = format!("{directory:x}");
            if is_out
                && !known.contains(&mark)
                && let Ok(index) = self.0.find(name)
                && self.0.holders[index].role == Role::Node
            {
                self.revoke_removed(index, remaining);
                revoked.push(name.to_owned());
            }
            self.shared_mut().removals.push(mark);
        }
        revoked
    }

    fn revoke_removed(&mut self, node: usize, remaining: &[&str]) {
        let holder = &self.0.holders[node];
        let machine = holder.machine().unwrap_or(&holder.name).to_owned();
        let mut parts = self.0.holders.iter().filter(|it| it.machine() == Some(&machine));
        let stays = parts.any(|it| it.role == Role::Node && remaining.contains(&it.name.as_str()));
        if stays && !is_planted(Fault::DiskRevokesMachine) {
            self.revoke_certificates(node, |_| true);
        } else {
            self.revoke_name(&machine);
        }
    }

    pub(super) fn valid(&self, role: Role) -> impl Iterator<Item = &Holder> {
        self.0.holders.iter().filter(move |holder| holder.role == role && !holder.is_revoked())
    }

    fn listeners(&self, role: Role) -> impl Iterator<Item = (String, String)> {
        self.valid(role)
            .filter_map(|it| it.enrolment.clone())
            .filter_map(|it| it.machine.zip(it.address))
    }
}
