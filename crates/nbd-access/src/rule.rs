//! Access rules, which are labels such as `cinderblock/access/billing=read`.

use std::fmt;
use std::ops::Bound;
use std::str::FromStr;

pub use nbd_model::label_names::RULE_PREFIX;

use crate::project::is_word;
use crate::{InvalidProject, Labels, Permission, Principal, Project};

/// The name of a label has at most 63 bytes.
const GRANTEE_BYTES_MAX: usize = 63 - RULE_PREFIX.len();

/// What a volume allows to members of another project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// Whom the rule admits.
    pub grantee: Grantee,
    /// [`Permission::None`] stands for a removed rule.
    pub permission: Permission,
}

/// All members of a project, or the one with a name: `PROJECT` or `PROJECT/NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grantee {
    project: Project,
    name: Option<String>,
}

/// Why a label with [`RULE_PREFIX`] is no rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum InvalidRule {
    #[error(transparent)]
    Project(#[from] InvalidProject),
    #[error("expected PROJECT/NAME, with at most {GRANTEE_BYTES_MAX} of A-Z a-z 0-9 . _ - in all")]
    Name,
    #[error("the value of an access rule is read or write")]
    Value,
}

impl Rule {
    /// Reads a label, or its removal if there is no `value`. Other labels than rules yield `None`.
    #[must_use]
    pub fn from_label(name: &str, value: Option<&str>) -> Option<Result<Self, InvalidRule>> {
        let grantee = name.strip_prefix(RULE_PREFIX)?.parse();
        let permission = match value {
            None => Permission::None,
            Some("read") => Permission::Read,
            Some("write") => Permission::Write,
            Some(_) => return Some(Err(InvalidRule::Value)),
        };
        Some(grantee.map(|grantee| Self { grantee, permission }))
    }

    /// The name of the rule's label, and its value unless the rule is removed.
    #[must_use]
    pub fn to_label(&self) -> (String, Option<String>) {
        let value = match self.permission {
            Permission::None => None,
            Permission::Read => Some("read"),
            Permission::Write | Permission::Manage => Some("write"),
        };
        (format!("{RULE_PREFIX}{}", self.grantee), value.map(str::to_owned))
    }
}

impl Grantee {
    /// Whether a rule for this grantee applies to `principal`.
    #[must_use]
    pub fn includes(&self, principal: &Principal) -> bool {
        principal.project.as_ref() == Some(&self.project)
            && self.name.as_ref().is_none_or(|name| *name == principal.name)
    }

    /// The named member, or a member that no rule names.
    #[must_use]
    pub fn member(&self) -> Principal {
        let Self { project, name } = self.clone();
        Principal { project: Some(project), name: name.unwrap_or_default() }
    }
}

impl FromStr for Grantee {
    type Err = InvalidRule;

    fn from_str(text: &str) -> Result<Self, InvalidRule> {
        let Some((project, name)) = text.split_once('/') else {
            return Ok(Self { project: text.parse()?, name: None });
        };
        if text.len() > GRANTEE_BYTES_MAX || !is_word(name) {
            return Err(InvalidRule::Name);
        }
        Ok(Self { project: project.parse()?, name: Some(name.to_owned()) })
    }
}

impl fmt::Display for Grantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{}/{name}", self.project),
            None => self.project.fmt(f),
        }
    }
}

/// The labels that begin with [`RULE_PREFIX`].
pub fn rule_labels(labels: &Labels) -> impl Iterator<Item = (&String, &String)> {
    let from_prefix = labels.range::<str, _>((Bound::Included(RULE_PREFIX), Bound::Unbounded));
    from_prefix.take_while(|(name, _)| name.starts_with(RULE_PREFIX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_has_one_spelling() {
        let parse = |grantee: &str, value| {
            Rule::from_label(&format!("{RULE_PREFIX}{grantee}"), value).unwrap()
        };
        let longest = format!("a/{}", "n".repeat(42));
        for (grantee, value) in [("a", Some("read")), ("a/b.c", Some("write")), (&longest, None)] {
            let label = (format!("{RULE_PREFIX}{grantee}"), value.map(str::to_owned));
            assert_eq!(parse(grantee, value).unwrap().to_label(), label);
        }
        for bad in ["", "/a", "a/", "a/b/c", "a:b", "a@b", "é", &"p".repeat(33), &(longest + "n")]
        {
            assert!(parse(bad, Some("read")).is_err(), "{bad}");
        }
        assert_eq!(parse("a", Some("Read")), Err(InvalidRule::Value));
        assert_eq!(Rule::from_label("team", Some("a")), None);
    }
}
