//! Validates a JSON object field by field, so that all errors can be reported together.

use std::collections::BTreeMap;

use nbd_access::{Project, Rule};
use nbd_api::{CopyKind, FieldProblem, Labels, ProblemType};
use nbd_model::labels::is_label_name;
use nbd_model::limits::{
    DESCRIPTION_BYTES_MAX, LABEL_NAME_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX,
    VOLUME_NAME_BYTES_MAX,
};
use nbd_model::snapshot::SNAPSHOT_NAME_RULE;
use nbd_model::{LimitsChange, Schedule, is_snapshot_name};
use nbd_service::ByteSize;
use nbd_service::units::parse_age;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::config::is_volume_size;
use crate::limits::UNKNOWN_FIELDS_MAX;
use crate::service::problem::ErrorResponse;

/// 2^53. An `f64` represents every integer up to this value exactly.
const FLOAT_EXACT: f64 = 9_007_199_254_740_992.0;

/// The unconsumed fields of an object, and the errors found in the consumed fields.
#[derive(Debug)]
pub(crate) struct Fields {
    left: Map<String, Value>,
    errors: Vec<FieldProblem>,
}

impl Fields {
    pub(crate) const fn new(left: Map<String, Value>) -> Self {
        Self { left, errors: Vec::new() }
    }

    /// The fields that nobody has taken.
    pub(crate) fn into_object(self) -> Map<String, Value> {
        self.left
    }

    /// Records an error for the JSON pointer `field`.
    pub(crate) fn reject(&mut self, field: &str, detail: impl Into<String>) {
        self.errors.push(FieldProblem { field: field.to_owned(), detail: detail.into() });
    }

    /// Ends the validation.
    ///
    /// # Errors
    /// All recorded errors. Unconsumed fields are reported as unknown.
    pub(crate) fn finish(mut self) -> Result<(), ErrorResponse> {
        if !self.left.is_empty() {
            let names = self.left.keys().take(UNKNOWN_FIELDS_MAX);
            let names: Vec<String> = names.map(|name| pointer(&[name])).collect();
            for name in &names {
                self.reject(name, "unknown field");
            }
            let more = match self.left.len() - names.len() {
                0 => String::new(),
                count => format!(" and {count} more"),
            };
            let detail = format!("unknown fields: {}{more}", names.join(", "));
            return Err(ErrorResponse::of_fields(ProblemType::Malformed, detail, self.errors));
        }
        if self.errors.is_empty() {
            return Ok(());
        }
        let each = self.errors.iter().map(|error| format!("{}: {}", error.field, error.detail));
        let detail = each.collect::<Vec<_>>().join("; ");
        Err(ErrorResponse::of_fields(ProblemType::Invalid, detail, self.errors))
    }

    /// Unwraps a required field. If it is missing, records an error and returns a placeholder.
    pub(crate) fn required<T: Default>(&mut self, name: &str, value: Option<T>) -> T {
        let field = pointer(&[name]);
        if value.is_none() && self.errors.iter().all(|error| error.field != field) {
            self.reject(&field, "is required");
        }
        value.unwrap_or_default()
    }

    /// Takes a string whose length is in the range `bytes`. Null counts as absent.
    pub(crate) fn text(
        &mut self,
        name: &str,
        bytes: std::ops::RangeInclusive<usize>,
    ) -> Option<String> {
        let field = pointer(&[name]);
        match self.left.remove(name)? {
            Value::Null => return None,
            Value::String(text) if bytes.contains(&text.len()) => return Some(text),
            Value::String(text) => {
                let (from, to) = (bytes.start(), bytes.end());
                self.reject(&field, format!("has {} bytes: expected {from} to {to}", text.len()));
            }
            _ => self.reject(&field, "must be a string"),
        }
        None
    }

    /// Takes the optional description. Null becomes an empty description.
    pub(crate) fn description(&mut self) -> Option<String> {
        let null = self.left.get("description").is_some_and(Value::is_null);
        let text = self.text("description", 0..=DESCRIPTION_BYTES_MAX);
        if null { Some(String::new()) } else { text }
    }

    /// Takes the required volume name.
    pub(crate) fn volume_name(&mut self) -> String {
        let name = self.text("name", 1..=VOLUME_NAME_BYTES_MAX);
        if name.as_ref().is_some_and(|name| name.contains('\0')) {
            self.reject("/name", "must not contain NUL, which NBD export names do not allow");
        }
        self.required("name", name)
    }

    /// Takes the optional name of a snapshot.
    pub(crate) fn snapshot_name(&mut self) -> Option<String> {
        let name = self.text("name", 0..=usize::MAX)?;
        if !is_snapshot_name(&name) {
            self.reject("/name", SNAPSHOT_NAME_RULE);
        }
        Some(name)
    }

    /// Takes the optional snapshot schedule. Null becomes [`Schedule::NONE`].
    pub(crate) fn snapshot_schedule(&mut self) -> Option<Schedule> {
        let is_null = self.left.get("snapshot_schedule").is_some_and(Value::is_null);
        let text = self.text("snapshot_schedule", 0..=usize::MAX);
        if is_null {
            return Some(Schedule::NONE);
        }
        let schedule = text?.parse::<Schedule>();
        schedule.map_err(|error| self.reject("/snapshot_schedule", error.to_string())).ok()
    }

    /// Takes the optional limits of a volume. Null becomes 0, which means no limit.
    pub(crate) fn limits(&mut self) -> LimitsChange {
        LimitsChange {
            iops: self.limit("iops_limit", |iops| LimitsChange { iops, bandwidth: None }),
            bandwidth: self
                .limit("bandwidth_limit", |bandwidth| LimitsChange { iops: None, bandwidth }),
        }
    }

    fn limit(&mut self, name: &str, change: fn(Option<u64>) -> LimitsChange) -> Option<u64> {
        let limit = match self.left.remove(name)? {
            Value::Null => Some(0),
            value => value.as_u64().or_else(|| value.as_f64().and_then(whole)),
        };
        if limit.is_none() {
            self.reject(&pointer(&[name]), "must be a whole number, or 0 for no limit");
        } else if let Err(error) = change(limit).check() {
            self.reject(&pointer(&[name]), error.to_string());
        }
        limit
    }

    /// Takes the optional change of a quota's limit. Null removes the limit.
    pub(crate) fn quota_limit(&mut self, name: &str) -> Option<Option<u64>> {
        let value = self.left.remove(name)?;
        let limit = value.as_u64().or_else(|| value.as_f64().and_then(whole));
        let limit = limit.filter(|limit| i64::try_from(*limit).is_ok());
        if limit.is_none() && !value.is_null() {
            self.reject(
                &pointer(&[name]),
                "must be a whole number below 2^63, or null for no limit",
            );
        }
        Some(limit)
    }

    /// Takes the optional volume size.
    pub(crate) fn size(&mut self) -> Option<u64> {
        self.size_named("size")
    }

    /// Takes an optional volume size from the field `name`.
    pub(crate) fn size_named(&mut self, name: &str) -> Option<u64> {
        let number = match self.left.remove(name)? {
            Value::Null => return None,
            Value::Number(number) => number,
            _ => {
                self.reject(&pointer(&[name]), "must be a number of bytes");
                return None;
            }
        };
        let size = number.as_u64().or_else(|| number.as_f64().and_then(whole));
        let size = size.filter(|size| is_volume_size(*size));
        if size.is_none() {
            let given = match number.as_u64() {
                Some(bytes) => format!("{:#}", ByteSize::new(bytes)),
                None => format!("{number} bytes"),
            };
            let allowed = "a multiple of 512 bytes from 4KiB to 64TiB";
            self.reject(&pointer(&[name]), format!("got {given}: expected {allowed}"));
        }
        size
    }

    /// Takes an optional integer in the range `allowed`.
    pub(crate) fn count(
        &mut self,
        name: &str,
        allowed: std::ops::RangeInclusive<u32>,
    ) -> Option<u32> {
        let value = self.left.remove(name)?;
        let number = value.as_u64().or_else(|| value.as_f64().and_then(whole));
        let count = number.and_then(|number| u32::try_from(number).ok());
        let count = count.filter(|count| allowed.contains(count));
        if count.is_none() {
            let (from, to) = (allowed.start(), allowed.end());
            let detail = format!("got {value}: expected a number from {from} to {to}");
            self.reject(&pointer(&[name]), detail);
        }
        count
    }

    /// Takes an optional value of any type. The error says only what is `expected`.
    pub(crate) fn typed<T: DeserializeOwned>(&mut self, name: &str, expected: &str) -> Option<T> {
        serde_json::from_value(self.left.remove(name)?).unwrap_or_else(|_| {
            self.reject(&pointer(&[name]), format!("must be {expected}"));
            None
        })
    }

    /// Takes a list or a map, which defaults to an empty one. Null is an error.
    pub(crate) fn collection<T: DeserializeOwned + Default>(
        &mut self,
        name: &str,
        expected: &str,
    ) -> T {
        if self.left.get(name).is_some_and(Value::is_null) {
            self.reject(&pointer(&[name]), format!("must be {expected}"));
        }
        self.typed(name, expected).unwrap_or_default()
    }

    /// Takes the optional project.
    pub(crate) fn project(&mut self) -> Option<Project> {
        let project = self.text("project", 0..=usize::MAX)?.parse::<Project>();
        project.map_err(|error| self.reject("/project", error.to_string())).ok()
    }

    /// Takes a list of shard numbers, which defaults to none.
    pub(crate) fn shards(&mut self, name: &str) -> Vec<u32> {
        let Some(value) = self.left.remove(name) else { return Vec::new() };
        serde_json::from_value(value).unwrap_or_else(|_| {
            self.reject(&pointer(&[name]), "must be a list of shard numbers");
            Vec::new()
        })
    }

    /// Takes an optional boolean.
    pub(crate) fn optional_flag(&mut self, name: &str) -> Option<bool> {
        let value = self.left.remove(name)?.as_bool();
        if value.is_none() {
            self.reject(&pointer(&[name]), "must be true or false");
        }
        value
    }

    /// Takes a boolean, which defaults to false.
    pub(crate) fn flag(&mut self, name: &str) -> bool {
        match self.left.remove(name) {
            None => false,
            Some(Value::Bool(flag)) => flag,
            Some(_) => {
                self.reject(&pointer(&[name]), "must be true or false");
                false
            }
        }
    }

    /// Takes the labels of a new volume. Null values are errors.
    pub(crate) fn labels(&mut self) -> Labels {
        self.labels_named("labels")
    }

    /// Like [`labels`](Self::labels), from the field `object`.
    pub(crate) fn labels_named(&mut self, object: &str) -> Labels {
        let mut labels = Labels::new();
        for (name, value) in self.label_changes_named(object) {
            match value {
                Some(value) => _ = labels.insert(name, value),
                None => self.reject(&pointer(&[object, &name]), "must be a string"),
            }
        }
        labels
    }

    /// Validates a label of a volume, or its removal. Returns it if it is an access rule.
    pub(crate) fn rule(&mut self, name: &str, value: Option<&str>) -> Option<Rule> {
        if CopyKind::is_max_age(name) && value.is_some_and(|age| parse_age(age).is_none()) {
            self.reject(&pointer(&["labels", name]), "must be a time such as 90m, 36h or 8d");
        }
        let rule = Rule::from_label(name, value)?;
        // An earlier release may have stored an invalid rule, which must stay removable.
        if let (Err(error), Some(_)) = (&rule, value) {
            self.reject(&pointer(&["labels", name]), error.to_string());
        }
        rule.ok()
    }

    /// Takes the labels of a patch. A value of `None` removes the label.
    pub(crate) fn label_changes(&mut self) -> BTreeMap<String, Option<String>> {
        self.label_changes_named("labels")
    }

    fn label_changes_named(&mut self, object: &str) -> BTreeMap<String, Option<String>> {
        let mut changes = BTreeMap::new();
        let labels = match self.left.remove(object) {
            None => return changes,
            Some(Value::Object(labels)) => labels,
            Some(_) => {
                self.reject(&pointer(&[object]), "must be an object");
                return changes;
            }
        };
        if labels.len() > LABELS_MAX {
            let detail = format!("has {} labels: expected at most {LABELS_MAX}", labels.len());
            self.reject(&pointer(&[object]), detail);
            return changes;
        }
        for (name, value) in labels {
            let field = pointer(&[object, &name]);
            if !is_label_name(&name) {
                let detail = format!(
                    "a label's name has 1 to {LABEL_NAME_BYTES_MAX} characters of A-Z a-z 0-9 \
                     . _ / -"
                );
                self.reject(&field, detail);
            }
            match value {
                Value::Null => _ = changes.insert(name, None),
                Value::String(value) if value.len() <= LABEL_VALUE_BYTES_MAX => {
                    changes.insert(name, Some(value));
                }
                Value::String(value) => {
                    let bytes = value.len();
                    let detail =
                        format!("has {bytes} bytes: expected at most {LABEL_VALUE_BYTES_MAX}");
                    self.reject(&field, detail);
                }
                _ => self.reject(&field, "must be a string"),
            }
        }
        changes
    }
}

/// A JSON pointer (RFC 6901).
fn pointer(names: &[&str]) -> String {
    names.iter().map(|name| format!("/{}", name.replace('~', "~0").replace('/', "~1"))).collect()
}

/// Converts a float such as 4096.0 to an integer, if the conversion is exact.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is whole and fits")]
fn whole(float: f64) -> Option<u64> {
    (float.fract() == 0.0 && (0.0..=FLOAT_EXACT).contains(&float)).then_some(float as u64)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn fields(value: Value) -> Fields {
        match value {
            Value::Object(map) => Fields::new(map),
            other => panic!("{other} is no object"),
        }
    }

    fn errors(fields: Fields) -> Vec<String> {
        let failure = fields.finish().unwrap_err();
        failure.problem().errors.iter().map(|error| error.field.clone()).collect()
    }

    #[test]
    fn all_invalid_fields_are_reported_together() {
        let labels = json!({"a b": "x", "ok": "y", "c/d": "z".repeat(256), "e": 1});
        let mut fields = fields(json!({"size": 4097, "labels": labels, "force": "yes"}));
        assert_eq!(fields.volume_name(), "");
        assert_eq!(fields.size(), None);
        assert!(!fields.flag("force"));
        fields.labels();
        let expected = ["/name", "/size", "/force", "/labels/a b", "/labels/c~1d", "/labels/e"];
        assert_eq!(errors(fields), expected);
    }

    #[test]
    fn unknown_fields_are_refused() {
        let mut fields = fields(json!({"name": "x", "sise": 1}));
        assert_eq!(fields.volume_name(), "x");
        let failure = fields.finish().unwrap_err();
        assert_eq!(failure.problem().kind, ProblemType::Malformed);
        assert_eq!(failure.problem().errors[0].field, "/sise");
    }

    #[test]
    fn sizes_are_whole_numbers_in_any_spelling() {
        let size = |value: Value| fields(json!({"size": value})).size();
        assert_eq!(size(json!(4096)), Some(4096));
        assert_eq!(size(json!(4096.0)), Some(4096));
        assert_eq!(size(json!(70_368_744_177_664_u64)), Some(64 << 40));
        for bad in [
            json!(0),
            json!(-4096),
            json!(4096.5),
            json!(4097),
            json!("4096"),
            json!(70_368_744_178_176_u64),
            json!(1e300),
            json!(true),
        ] {
            assert_eq!(size(bad.clone()), None, "{bad}");
        }
    }

    #[test]
    fn null_takes_a_description_or_a_label_away() {
        let mut fields = fields(json!({"description": null, "labels": {"a": null}}));
        assert_eq!(fields.description().as_deref(), Some(""));
        assert_eq!(fields.label_changes(), BTreeMap::from([("a".to_owned(), None)]));
        assert_eq!(fields.description(), None);
        assert!(fields.finish().is_ok());
    }
}
