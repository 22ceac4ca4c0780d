//! Projects and access rules: who may use which volume.
//!
//! A volume belongs to the [`Project`] that its name has before the first `/`. A [`Rule`] is a
//! label of the volume that admits a [`Grantee`] of another project. [`Principal::permission`]
//! makes every decision, for NBD clients and for callers of the control API.

#![warn(missing_docs)]

mod principal;
mod project;
mod rule;

pub use principal::{Permission, Principal};
pub use project::{InvalidProject, Project};
pub use rule::{Grantee, InvalidRule, RULE_PREFIX, Rule, rule_labels};

/// The labels of a volume.
pub type Labels = std::collections::BTreeMap<String, String>;
