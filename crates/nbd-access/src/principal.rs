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

    /// The text that names a session's client between processes: `NAME` or `PROJECT/NAME`.
    ///
    /// Another CA can put a slash into a name. Without a project, such a name becomes `/NAME`.
    #[must_use]
    pub fn encode(&self) -> String {
        match self.project {
            None if self.name.contains('/') => format!("/{}", self.name),
            _ => self.to_string(),
        }
    }

    /// Reverses [`Self::encode`].
    ///
    /// The result must admit nobody, because earlier releases send each name as it is.
    #[must_use]
    pub fn decode(text: &str) -> Self {
        let (project, name) = match text.split_once('/') {
            Some(("", name)) => (None, name),
            Some((project, name)) => project.parse().map_or((None, text), |it| (Some(it), name)),
            None => (None, text),
        };
        Self { project, name: name.to_owned() }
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
        let web = Principal::decode("shop/web");
        for own in ["shop/db", "shop/a/b", "shop/", "shop/db@monday", "shop/../billing/db"] {
            assert!(web.manages(own), "{own}");
        }
        for foreign in ["", "shop", "shop2/db", "Shop/db", "/shop/db", "a/shop/db", "shop@a/b"] {
            assert!(!web.manages(foreign) && Principal::default().manages(foreign), "{foreign}");
        }
    }

    #[test]
    fn a_slash_in_a_name_makes_no_member() {
        for name in ["", "web", "shop/web", "/shop/web", "/", "a b/c"] {
            for project in [None, "shop".parse().ok()] {
                let principal = Principal { project, name: name.to_owned() };
                assert_eq!(Principal::decode(&principal.encode()), principal);
            }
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
            let principal = Principal::decode(who);
            assert_eq!(principal.permission("shop/db", &labels), expected, "{who}");
        }
    }
}
