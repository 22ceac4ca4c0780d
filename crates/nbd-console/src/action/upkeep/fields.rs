//! The fields of the forms for backups, notifications and quotas.
//!
//! **Invariant:** [`UpkeepValues`] never holds a [`Secret`]. Pages, commands and the audit
//! line know only these values, so they cannot show a secret.

use std::collections::BTreeMap;

use crate::action::field::Control::{Check, Choice, Optional, Required, Secret};
use crate::action::field::{Field, LABELS, field};

const NAME: Field = field("name", Required, "Name", "Letters, digits and . _ -.");

pub(super) const RESTORE: &[Field] =
    &[field("new_name", Required, "Name of the new volume", "No volume may have it yet.")];

const REPOSITORY_NAME: Field =
    field("repository", Required, "Repository", "Its name in this cluster.");

pub(super) const BACKUP: &[Field] = &[REPOSITORY_NAME];

/// Without the first and the last field, which only a new job has.
pub(super) const JOB_SETTINGS: &[Field] = JOB.split_at(JOB.len() - 1).0.split_at(1).1;

pub(super) const JOB: &[Field] = &[
    NAME,
    REPOSITORY_NAME,
    field("at", Optional, "Each day at", "Such as 02:00."),
    field("time_zone", Optional, "Time zone (optional)", "Such as Asia/Tokyo. Empty means UTC."),
    field("every_seconds", Optional, "Or every", "Such as 1h, instead of a time of day."),
    field("keep", Optional, "Keep (optional)", "Such as daily:14 weekly:8. Empty means all."),
    field(
        "keep_deleted_seconds",
        Optional,
        "Keep backups of deleted volumes for (optional)",
        "Such as 720h. Empty means forever.",
    ),
    LABELS,
    field("together", Check, "Back up all volumes as of one instant", ""),
    field("limit_rate", Optional, "Bytes a second (optional)", "A limit, such as 50MiB."),
    field("replace", Check, "Replace a job of this name", ""),
];

pub(super) const REPOSITORY: &[Field] = &[
    NAME,
    field("location", Required, "Location", "s3://BUCKET/PREFIX, or a directory of the servers."),
    // `key` is the idempotency key of other forms, which pages show.
    field("key_file", Secret, "Key", "The text of the key file."),
    field(
        "variables",
        Secret,
        "Settings of S3",
        "One NAME=value on each line: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, and \
         perhaps AWS_ENDPOINT_URL.",
    ),
    // A PEM file may also hold a private key.
    field("ca_certificates", Secret, "Private CA of S3 (optional)", "Its certificates, as PEM."),
    field("create", Check, "Create the repository, if the location has none", ""),
    field("replace", Check, "Replace the settings of a repository of this name", ""),
];

pub(super) const RECEIVER: &[Field] = &[
    NAME,
    field("url", Secret, "URL", "Begins with https://, http://, smtp:// or smtps://."),
    field(
        "format",
        Choice(&[("", "Default"), ("json", "json"), ("slack", "slack"), ("ntfy", "ntfy")]),
        "Format",
        "The default is mail for SMTP, and otherwise json.",
    ),
    field("to", Optional, "Recipients (only for mail)", "Addresses, with commas between them."),
    field("from", Optional, "Sender (optional)", "The address from which mail comes."),
    field(
        "heartbeat_seconds",
        Optional,
        "Heartbeat (optional)",
        "Such as 1m. The URL then gets a request at this interval, and no problems.",
    ),
];

pub(super) const PAUSE: &[Field] =
    &[field("seconds", Required, "Pause for", "Such as 2h. 0s ends a pause.")];

pub(super) const QUOTA: &[Field] = &[
    field("name", Required, "Project", "The part of its volumes' names before the slash."),
    field("quota", Optional, "Total size", "Such as 500GiB, or none. Empty changes nothing."),
    field("max_volumes", Optional, "Volumes", "Such as 100, or none. Empty changes nothing."),
];

/// What a user has entered into these forms, without the secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UpkeepValues(BTreeMap<&'static str, String>);

impl UpkeepValues {
    pub(crate) fn parse(get: impl Fn(&'static str) -> String) -> Self {
        let all = [RESTORE, JOB, REPOSITORY, RECEIVER, PAUSE, QUOTA].into_iter().flatten();
        let open = all.filter(|field| !matches!(field.control, Secret));
        let values = open.map(|field| (field.name, get(field.name)));
        // Other tools take credentials in a location, so users try that here too.
        let has_password = |name: &str, text: &str| {
            name == "location" && text.contains("://") && text.contains('@')
        };
        Self(values.filter(|(name, text)| !has_password(name, text)).collect())
    }

    /// Empty if the user has entered nothing.
    #[must_use]
    pub fn get(&self, field: &str) -> &str {
        self.0.get(field).map_or("", String::as_str)
    }

    /// The fields of one form that are not empty.
    pub fn of(&self, change: &super::Upkeep) -> Vec<(&'static str, &str)> {
        let values =
            change.describe().fields.iter().map(|field| (field.name, self.get(field.name)));
        values.filter(|(_, text)| !text.is_empty()).collect()
    }

    /// The addresses in the field `to`.
    pub fn recipients(&self) -> impl Iterator<Item = &str> {
        self.get("to").split(',').map(str::trim).filter(|address| !address.is_empty())
    }
}
