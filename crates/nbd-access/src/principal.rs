//! Decides what a client may do with a volume.

use std::fmt;

use crate::{Labels, Project, Rule, rule_labels};

/// The holder of a certificate or token. The default is a client that has shown neither.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Principal {
    /// A principal without a project may use all volumes.
    pub project: Option<Project>,
    /// The name in the certificate or the token file.
    pub name: String,
}

/// What a principal may do with a volume and its snapshots. Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    /// The volume must look like a missing one.
    None,
    /// Attach it read-only, and clone it.
    Read,
    /// Attach it for writing.
    Write,
    /// Create it, and use the control API on it. No rule gives this.
    Manage,
}

impl Principal {
    /// The permission for the volume with this name and these labels. The widest rule counts.
    #[must_use]
    pub fn permission(&self, volume: &str, labels: &Labels) -> Permission {
        if self.project.as_ref().is_none_or(|project| project.contains(volume)) {
            return Permission::Manage;
        }
        rule_labels(labels)
            .filter_map(|(name, value)| Rule::from_label(name, Some(value))?.ok())
            .filter(|rule| rule.grantee.includes(self))
            .map(|rule| rule.permission)
            .fold(Permission::None, Permission::max)
    }

    /// Whether the permission for a volume or for `VOLUME@SNAPSHOT` is [`Permission::Manage`].
    #[must_use]
    pub fn manages(&self, name: &str) -> bool {
        self.permission(name, &Labels::new()) == Permission::Manage
    }

    /// Reads `PROJECT/NAME`, as sessions record it. Returns `None` for a name without a project.
    ///
    /// The result must admit nobody: another CA can put a slash into any name.
    #[must_use]
    pub fn parse_member(text: &str) -> Option<Self> {
        let (project, name) = text.split_once('/')?;
        Some(Self { project: Some(project.parse().ok()?), name: name.to_owned() })
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.project {
            Some(project) => write!(f, "{project}/{}", self.name),
            None => f.write_str(&self.name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RULE_PREFIX;

    #[test]
    fn a_project_ends_at_the_first_slash() {
        let web = Principal::parse_member("shop/web").unwrap();
        for own in ["shop/db", "shop/a/b", "shop/", "shop/db@monday", "shop/../billing/db"] {
            assert!(web.manages(own), "{own}");
        }
        for foreign in ["", "shop", "shop2/db", "Shop/db", "/shop/db", "a/shop/db", "shop@a/b"] {
            assert!(!web.manages(foreign) && Principal::default().manages(foreign), "{foreign}");
        }
    }

    #[test]
    fn the_widest_valid_rule_counts() {
        let rules = [
            ("billing", "read"),
            ("billing/alice", "write"),
            ("lab", "write"),
            ("lab/bob", "read"),
            ("ops/carol", "read"),
            ("shop", "read"),
            ("test", "manage"),
        ];
        let labels = rules.map(|(who, what)| (format!("{RULE_PREFIX}{who}"), what.to_owned()));
        let labels = Labels::from(labels);
        for (who, expected) in [
            ("billing/bob", Permission::Read),
            ("billing/alice", Permission::Write),
            ("bill/alice", Permission::None),
            ("lab/bob", Permission::Write),
            ("ops/carol", Permission::Read),
            ("ops/carol2", Permission::None),
            ("shop/web", Permission::Manage),
            ("test/dan", Permission::None),
        ] {
            let principal = Principal::parse_member(who).unwrap();
            assert_eq!(principal.permission("shop/db", &labels), expected, "{who}");
        }
    }
}
