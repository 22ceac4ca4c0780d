//! Encrypts the secrets in the cluster map, with a key that only control APIs have.

mod file;
mod key;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use nbd_api::enrolment::Secret;
use nbd_api::{HealthWarning, ProblemType, WarningKind};
use nbd_model::cluster_map::RecordKind;
use serde::de::DeserializeOwned;
use serde::{Deserialize as _, Serialize};
use serde_json::Value;
use tracing::warn;

pub use self::file::SealingKeyError;
use self::key::Key;
pub(crate) use self::key::Sealed;
use super::problem::ErrorResponse;
use super::state::Api;

/// The note in which a control API tells the ID of its key.
const TOPIC: &str = "sealing-key";

const SHARE_ADVICE: &str =
    "give all control APIs the same --sealing-key, and restart them; see docs/FILES.md";

const LOSS_ADVICE: &str = "if the key is lost, add the repositories and receivers again";

/// The key of this process, if it has one.
#[derive(Debug, Default)]
pub(crate) struct Sealer(Option<Key>);

impl Sealer {
    /// Reads the key, and creates a missing one. If that fails, as in a mounted Secret, the process
    /// has no key, and serves all requests that need none. **Blocks.**
    pub(crate) fn open(path: &Path) -> Result<Self, SealingKeyError> {
        if file::read(path)?.is_none()
            && let Err(error) = file::create(path)
        {
            let path = path.display();
            warn!(%path, %error, "cannot create the sealing key: jobs and notifications are off");
        }
        Self::read(path)
    }

    /// Like [`Self::open`], but creates nothing.
    pub(crate) fn read(path: &Path) -> Result<Self, SealingKeyError> {
        Ok(Self(file::read(path)?.map(Key::new)))
    }

    pub(crate) const fn is_configured(&self) -> bool {
        self.0.is_some()
    }

    /// The text of the key, for a machine that joins.
    pub(crate) fn secret(&self) -> Option<Secret> {
        self.0.as_ref().map(|key| key.text.clone())
    }

    fn key(&self) -> Result<&Key, ErrorResponse> {
        self.0.as_ref().ok_or_else(|| {
            ErrorResponse::conflict(format!("this control API has no sealing key: {SHARE_ADVICE}"))
        })
    }

    /// `running` has the name and the key's ID of each control API with a key.
    fn seal(
        &self,
        running: &[(String, String)],
        purpose: &str,
        value: &impl Serialize,
    ) -> Result<Sealed, ErrorResponse> {
        let key = self.key()?;
        if let Some((name, _)) = running.iter().find(|(_, id)| *id != key.id) {
            return Err(ErrorResponse::conflict(format!(
                "the control API {name} has another sealing key than this one: {SHARE_ADVICE}"
            )));
        }
        serde_json::to_vec(value).ok().and_then(|plain| key.seal(purpose, plain)).ok_or_else(|| {
            let detail = format!("cannot seal the secrets of {purpose}");
            ErrorResponse::new(ProblemType::Internal, detail)
        })
    }

    fn unseal<T: DeserializeOwned>(
        &self,
        purpose: &str,
        sealed: &Sealed,
    ) -> Result<T, ErrorResponse> {
        let key = self.key()?;
        if sealed.key_id != key.id {
            return Err(ErrorResponse::conflict(format!(
                "the secrets of {purpose} need another sealing key than this control API has: \
                 restore its --sealing-key; {LOSS_ADVICE}"
            )));
        }
        // The parser's error could quote the secret.
        let value = key.open(purpose, sealed).and_then(|plain| serde_json::from_slice(&plain).ok());
        value.ok_or_else(|| {
            ErrorResponse::conflict(format!("the secrets of {purpose} are damaged: add it again"))
        })
    }
}

impl Api {
    /// Tells the other control APIs which key this one has.
    pub(crate) fn publish_sealing_key(&self) {
        if let Some(key) = &self.sealer.0 {
            self.peers.publish(TOPIC, &key.id);
        }
    }

    /// Encrypts `value`. Only the same `purpose`, such as "receiver ops", opens it again.
    pub(crate) fn seal(
        &self,
        purpose: &str,
        value: &impl Serialize,
    ) -> Result<Sealed, ErrorResponse> {
        self.sealer.seal(&self.peers.notes::<String>(TOPIC), purpose, value)
    }

    pub(crate) fn unseal<T: DeserializeOwned>(
        &self,
        purpose: &str,
        sealed: &Sealed,
    ) -> Result<T, ErrorResponse> {
        self.sealer.unseal(purpose, sealed)
    }
}

/// One warning for each running control API that cannot open all stored secrets.
pub(crate) fn warnings(api: &Api) -> Vec<HealthWarning> {
    let Some(map) = api.cluster.map() else { return Vec::new() };
    let records = [RecordKind::Repositories, RecordKind::Notifications]
        .into_iter()
        .filter_map(|kind| serde_json::from_str::<Value>(&map.records.get(&kind)?.text).ok());
    let needed = key_ids(&Value::Array(records.collect()));
    let ids = BTreeMap::from_iter(api.peers.notes::<String>(TOPIC));
    api.peers.names().iter().filter_map(|name| warning(name, ids.get(name), &needed)).collect()
}

/// The keys of all sealed values within `value`.
fn key_ids(value: &Value) -> BTreeSet<String> {
    match value {
        Value::Object(fields) => match Sealed::deserialize(value) {
            Ok(sealed) => BTreeSet::from([sealed.key_id]),
            Err(_) => fields.values().flat_map(key_ids).collect(),
        },
        Value::Array(items) => items.iter().flat_map(key_ids).collect(),
        _ => BTreeSet::new(),
    }
}

fn warning(name: &str, id: Option<&String>, needed: &BTreeSet<String>) -> Option<HealthWarning> {
    let which = if id.is_some() { "another" } else { "no" };
    needed.iter().any(|needed| Some(needed) != id).then(|| {
        let message = format!(
            "the control API {name} has {which} sealing key, so it cannot use all repositories and \
             receivers"
        );
        let advice = format!("{SHARE_ADVICE}; {LOSS_ADVICE}");
        HealthWarning::new(WarningKind::SealingKey, message, advice).of_peer(name)
    })
}
