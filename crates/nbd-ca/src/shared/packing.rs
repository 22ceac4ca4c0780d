//! The short form of revoked clients, which more than doubles the number that fit into a record.
//!
//! Only the text has this form. Each line is one certificate, with its times in seconds:
//!
//! ```text
//! NAME ROLE[:PROJECT] SERIAL CA ISSUED LIFETIME REVOKED_AFTER
//! ```

use std::collections::HashMap;

use jiff::Timestamp;
use serde::Deserialize as _;
use serde::de::value::{Error as ValueError, StrDeserializer};

use super::AccessRecord;
use super::forgetting::may_sign;
use crate::Role;
use crate::record::{Holder, Issued, Record};

impl AccessRecord {
    /// Whether [`Self::pack`] would gain much room.
    #[must_use]
    pub fn should_pack(&self) -> bool {
        self.shared().revoked.is_none() && self.0.has_many_revoked()
    }

    /// From now on, the text has the short form. That needs format level 8.
    pub fn pack(&mut self) {
        self.shared_mut().revoked.get_or_insert_default();
    }
}

impl Record {
    /// The record for its text, if that has the short form.
    pub(crate) fn packed(&self) -> Option<Self> {
        self.shared.as_ref()?.revoked.as_ref()?;
        let (mut packed, mut lines) = (self.clone(), Vec::new());
        for holder in packed.holders.iter_mut().filter(|holder| !may_sign(holder)) {
            // Only the oldest ones, so that the order stays.
            let count = holder.certificates.iter().take_while(|it| it.revoked_at.is_some()).count();
            lines.extend(holder.certificates[..count].iter().filter_map(|it| line(holder, it)));
            holder.certificates.drain(..count);
        }
        packed.holders.retain(|holder| !holder.certificates.is_empty());
        packed.shared.as_mut()?.revoked = Some(lines);
        Some(packed)
    }

    /// Undoes [`Self::packed`]. Returns `None` if a line is damaged.
    pub(crate) fn unpack(&mut self) -> Option<()> {
        let lines = self.shared.as_mut().and_then(|it| it.revoked.as_mut()).map(std::mem::take);
        let names = self.holders.iter().map(|holder| holder.name.clone());
        // The position of each holder, and the number of its lines so far.
        let mut places: HashMap<_, _> = names.zip((0..).map(|index| (index, 0))).collect();
        for line in lines.unwrap_or_default() {
            let (holder, issued) = parse(&line)?;
            let (index, count) = places.entry(holder.name.clone()).or_insert_with(|| {
                self.holders.push(holder);
                (self.holders.len() - 1, 0)
            });
            self.holders[*index].certificates.insert(*count, issued);
            *count += 1;
        }
        Some(())
    }
}

fn line(Holder { name, role, project, .. }: &Holder, issued: &Issued) -> Option<String> {
    let project = project.as_ref().map(|it| format!(":{it}")).unwrap_or_default();
    let start = issued.issued_at.as_second();
    let [end, revoked] = [issued.not_after, issued.revoked_at?].map(|it| it.as_second() - start);
    Some(format!("{name} {role}{project} {} {} {start} {end} {revoked}", issued.serial, issued.ca))
}

fn parse(line: &str) -> Option<(Holder, Issued)> {
    let [name, rights, serial, ca, start, end, revoked] =
        Vec::from_iter(line.split(' ')).try_into().ok()?;
    let (role, project) = match rights.split_once(':') {
        Some((role, project)) => (role, Some(project.parse().ok()?)),
        None => (rights, None),
    };
    let role = Role::deserialize(StrDeserializer::<ValueError>::new(role)).ok()?;
    let start: i64 = start.parse().ok()?;
    let after = |text: &str| Timestamp::from_second(start.checked_add(text.parse().ok()?)?).ok();
    let issued = Issued {
        serial: serial.to_owned(),
        ca: ca.to_owned(),
        issued_at: after("0")?,
        not_after: after(end)?,
        revoked_at: Some(after(revoked)?),
        key: None,
    };
    let (name, hosts, certificates) = (name.to_owned(), Vec::new(), Vec::new());
    Some((Holder { name, role, project, hosts, enrolment: None, certificates }, issued))
}
