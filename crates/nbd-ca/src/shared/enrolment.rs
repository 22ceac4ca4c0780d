//! Certifies the keys of a machine or client that has an invitation.
//!
//! The invitation decides the role, the project, and the name of a client. A signing request
//! supplies only a key.

use nbd_access::Project;
use nbd_api::access::TokenRole;
use nbd_api::enrolment::{Enrol, Enrolled, InvitationKind, MachineGrant, NewMachine, Secret};
use rcgen::PublicKey;

use super::invitations::Invited;
use super::machines::holder_name;
use super::{AccessRecord, MACHINE_ROLES, check_machine};
use crate::limits::{SHARED_BYTES_MAX, SHARED_CLIENT_BYTES_MAX};
use crate::record::{Enrolment, Holder};
use crate::renewal::parse_request;
use crate::signer::{Signer, key_digest};
use crate::validity::now;
use crate::{Addresses, Authority, Digest, Error, Role, Validity, new_secret};

impl AccessRecord {
    /// Counts a use of the invitation, and records the certificates. A repeat with the same keys
    /// costs no use. The caller adds the addresses of the nodes.
    ///
    /// # Errors
    /// [`Error::Uninvited`] comes first, so a stranger learns no names.
    pub fn enrol(&mut self, ca: &Authority, request: &Enrol) -> Result<Enrolled, Error> {
        let unknown = Error::Uninvited("is unknown here, or has expired");
        let position = self.find_invitation(&request.secret).ok_or(unknown)?;
        let (invited, machine) =
            (self.shared().invitations[position].clone(), request.machine.as_ref());
        let name = invited_name(&invited, machine)?;
        let keys = parse_keys(&request.requests, machine)?;
        let repeated = self.find_repeat(&invited, &name, &keys);
        let has_used = invited.used_by.contains(&name);
        if invited.uses_left == 0 && !(has_used && repeated.is_some()) {
            return Err(Error::Uninvited("is used up"));
        }
        let certificates = if let Some(holders) = repeated {
            self.sign_again(ca, &holders, &keys, machine)?
        } else if has_used && self.is_revoked(&name) {
            return Err(Error::Uninvited("was used for this name before its revocation"));
        } else {
            let holders = self.admit(&invited, &name)?;
            self.certify(ca, &holders, &keys, machine)?
        };
        if !has_used {
            let invited = &mut self.shared_mut().invitations[position];
            invited.uses_left -= 1;
            invited.used_by.push(name.clone());
        }
        let token = match invited.project.clone() {
            Some(project) if invited.kind == InvitationKind::Admin => {
                Some(self.issue_token(&name, project, has_used)?)
            }
            _ => None,
        };
        self.check_room(machine.map_or(SHARED_CLIENT_BYTES_MAX, |_| SHARED_BYTES_MAX))?;
        let project = invited.project.as_ref().map(Project::to_string);
        Ok(Enrolled { project, token, ..self.answer(ca, name, certificates, machine.is_some())? })
    }

    /// The first machine needs no invitation.
    pub(crate) fn enrol_founder(
        &mut self,
        ca: &Authority,
        holders: &[usize],
        machine: &NewMachine,
        requests: &[String],
    ) -> Result<Enrolled, Error> {
        let certificates =
            self.certify(ca, holders, &parse_keys(requests, Some(machine))?, Some(machine))?;
        self.answer(ca, machine.name.clone(), certificates, true)
    }

    /// Returns the positions of the holders that get certificates.
    pub(super) fn admit(&mut self, invited: &Invited, name: &str) -> Result<Vec<usize>, Error> {
        let role = invited.role();
        let is_reusable = |index: &usize| {
            let holder = &self.0.holders[*index];
            holder.role == role || self.may_change_role(holder)
        };
        if let Some(index) = self.0.find(name).ok().filter(is_reusable) {
            let holder = &self.0.holders[index];
            let is_used = !holder.is_revoked() || self.machines().contains(&holder.name);
            if is_used && (!invited.replace || is_part_of_machine(holder)) {
                let (name, kind) = (name.to_owned(), invited.kind.as_str());
                let way = match (role, &invited.name) {
                    (Role::Node, None) => " with --node NAME",
                    (Role::Node, Some(_)) => " in the invitation and with --node NAME",
                    _ => "",
                };
                return Err(Error::NotReplaced { name, way, kind });
            }
            self.revoke_name(name);
            let holder = &mut self.0.holders[index];
            holder.role = role;
            holder.project.clone_from(&invited.project);
        }
        match role {
            Role::Node => self.admit_machine(name),
            _ => Ok(vec![self.0.admit(role, invited.project.clone(), name)?]),
        }
    }

    /// No client or admin can take the name of a machine that has any valid certificate.
    fn may_change_role(&self, holder: &Holder) -> bool {
        if holder.role != Role::Node {
            return !holder.role.is_process() && !is_part_of_machine(holder);
        }
        let mut parts = self.0.holders.iter().filter(|it| it.machine() == Some(&holder.name));
        holder.is_revoked() && parts.all(Holder::is_revoked)
    }

    pub(crate) fn admit_machine(&mut self, name: &str) -> Result<Vec<usize>, Error> {
        let admit = |role: Role| {
            let name = holder_name(role, name);
            if let Some(holder) = self.0.holders.iter_mut().find(|it| it.name == name)
                && holder.is_vacant()
            {
                (holder.role, holder.project) = (role, None);
            }
            self.0.admit(role, None, &name)
        };
        MACHINE_ROLES.into_iter().map(admit).collect()
    }

    /// The holders, if each has got its present certificate for its key of `keys`.
    fn find_repeat(&self, invited: &Invited, name: &str, keys: &[PublicKey]) -> Option<Vec<usize>> {
        let wanted = match invited.role() {
            Role::Node => MACHINE_ROLES.map(|role| (role, holder_name(role, name))).to_vec(),
            role => vec![(role, name.to_owned())],
        };
        let find = |((role, name), key): ((Role, String), &PublicKey)| {
            let index = self.0.find(&name).ok()?;
            let holder = &self.0.holders[index];
            let newest = holder
                .certificates
                .last()
                .filter(|it| it.revoked_at.is_none() && it.not_after > now())?;
            let is_same = holder.role == role
                && holder.project == invited.project
                && newest.key == Some(key_digest(key));
            is_same.then_some(index)
        };
        wanted.into_iter().zip(keys).map(find).collect()
    }

    pub(super) fn certify(
        &mut self,
        ca: &Authority,
        holders: &[usize],
        keys: &[PublicKey],
        machine: Option<&NewMachine>,
    ) -> Result<Vec<String>, Error> {
        let certify = |(&index, key): (&usize, &PublicKey)| {
            self.settle(index, machine)?;
            let signer = ca.signer_for(&self.0, self.0.holders[index].role)?;
            signer.certify(&self.0.cluster, &mut self.0.holders[index], key, Validity::default())
        };
        holders.iter().zip(keys).map(certify).collect()
    }

    /// The record keeps no certificate's text. The same serial number keeps it from growing.
    pub(super) fn sign_again(
        &mut self,
        ca: &Authority,
        holders: &[usize],
        keys: &[PublicKey],
        machine: Option<&NewMachine>,
    ) -> Result<Vec<String>, Error> {
        let sign = |(&index, key): (&usize, &PublicKey)| {
            self.settle(index, machine)?;
            let holder = &self.0.holders[index];
            let issued = &holder.certificates[holder.certificates.len() - 1];
            let issuer = self.0.cas.iter().find(|it| it.id == issued.ca).ok_or(Error::CaExpired)?;
            Signer::load(&ca.ca_dir(), issuer)?.sign(
                &self.0.cluster,
                holder,
                key,
                issued,
                Validity::starting(issued.issued_at, holder.lifetime()).not_before,
            )
        };
        holders.iter().zip(keys).map(sign).collect()
    }

    /// Notes where a holder runs.
    fn settle(&mut self, index: usize, machine: Option<&NewMachine>) -> Result<(), Error> {
        let holder = &mut self.0.holders[index];
        holder.enrol(machine);
        holder.hosts.clear();
        holder.add_hosts(machine.map_or(&[], |machine| &machine.hosts))?;
        holder.add_hosts(&self.0.hosts)
    }

    /// A repeated join replaces the token that has not arrived, unless an admin has removed it.
    fn issue_token(
        &mut self,
        name: &str,
        project: Project,
        is_repeat: bool,
    ) -> Result<Secret, Error> {
        let (secret, tokens) = (new_secret(), &mut self.shared_mut().tokens);
        match tokens
            .iter_mut()
            .find(|it| it.is_enrolled && it.name == name && it.removed_at.is_none())
        {
            Some(earlier) => earlier.digest = Digest::of(secret.0.as_bytes()),
            None if is_repeat => return Err(Error::Uninvited("is used up")),
            None => {
                self.add_token(name, TokenRole::Admin, Some(project), &secret)?;
                if let Some(added) = self.shared_mut().tokens.last_mut() {
                    added.is_enrolled = true;
                }
            }
        }
        Ok(secret)
    }

    fn answer(
        &self,
        ca: &Authority,
        name: String,
        certificates: Vec<String>,
        is_machine: bool,
    ) -> Result<Enrolled, Error> {
        let grant = || {
            Ok(MachineGrant {
                nodes: Vec::new(),
                record: self.text()?,
                ca_keys: ca.keys(self),
                sealing_key: None,
            })
        };
        let Addresses { api, nbd } = self.addresses();
        Ok(Enrolled {
            cluster: self.0.cluster.clone(),
            name,
            project: None,
            certificates,
            trust: if is_machine {
                ca.with_earlier_lists(self.trust(ca)?)
            } else {
                self.trust(ca)?
            },
            api,
            nbd,
            token: None,
            machine: is_machine.then(grant).transpose()?,
        })
    }
}

impl Holder {
    /// Notes the machine of this holder, and its address there.
    pub(super) fn enrol(&mut self, machine: Option<&NewMachine>) {
        let address = machine.and_then(|machine| match self.role {
            Role::Balancer => Some(machine.nbd.clone()),
            Role::Control => Some(machine.api.clone()),
            _ => None,
        });
        let machine = machine.map(|it| it.name.clone());
        self.enrolment = Some(Enrolment { machine, address, is_unconfirmed: false });
    }
}

fn is_part_of_machine(holder: &Holder) -> bool {
    holder.machine().is_some_and(|machine| machine != holder.name)
}

fn invited_name(invited: &Invited, machine: Option<&NewMachine>) -> Result<String, Error> {
    if invited.is_removed {
        return Err(Error::Uninvited("was removed"));
    }
    if invited.expires <= now() {
        return Err(Error::Uninvited("has expired"));
    }
    match (invited.kind == InvitationKind::Machine, machine, &invited.name) {
        (true, Some(machine), Some(name)) if *name != machine.name => Err(Error::Refused(format!(
            "the invitation is for the machine {name}: join with --node {name}"
        ))),
        (true, Some(machine), _) => check_machine(machine).map(|()| machine.name.clone()),
        (false, None, Some(name)) => Ok(name.clone()),
        _ => Err(Error::Uninvited("is for another role")),
    }
}

fn parse_keys(requests: &[String], machine: Option<&NewMachine>) -> Result<Vec<PublicKey>, Error> {
    if requests.len() != machine.map_or(1, |_| MACHINE_ROLES.len()) {
        return Err(Error::InvalidRequest("a machine sends four, and a client one".to_owned()));
    }
    requests.iter().map(|pem| Ok(parse_request(pem)?.public_key)).collect()
}
