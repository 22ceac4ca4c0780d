//! The addresses that a client has learnt from its cluster: `addresses.toml`.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::files::{self, Content};

pub(crate) const FILE: &str = "addresses.toml";

/// Each address is a host with a port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    pub api: Vec<String>,
    pub nbd: Vec<String>,
}

impl Addresses {
    /// `None` unless `init` or `join` has set this TLS directory up.
    #[must_use]
    pub fn load(dir: &Path) -> Option<Self> {
        toml::from_str(&files::read(&dir.join(FILE)).ok()?).ok()
    }

    /// Writes the file, unless it has these addresses.
    pub fn save(&self, dir: &Path) -> Result<(), Error> {
        if Self::load(dir).as_ref() == Some(self) {
            return Ok(());
        }
        let text = toml::to_string(self).map_err(Error::signing)?;
        files::replace(dir, &[Content::public(FILE, &text)])
    }
}
