//! The program under test, and an older one that the same run measures.

use std::path::PathBuf;

use anyhow::Result;

use crate::Paths;
use crate::server::Services;

#[derive(Debug, clap::Args)]
pub(crate) struct Programs {
    /// An older `nbdctl`, which is measured in turn with the program under test.
    #[arg(long, value_name = "NBDCTL")]
    old: Option<PathBuf>,
}

pub(crate) struct Program {
    pub(crate) name: &'static str,
    pub(crate) paths: Paths,
    _links: Option<Services>,
}

impl Programs {
    /// The program under test is the first.
    pub(crate) fn list(&self, paths: &Paths) -> Result<Vec<Program>> {
        let mut programs = vec![Program { name: "new", paths: paths.clone(), _links: None }];
        if let Some(old) = &self.old {
            let links = Services::link(old, &paths.dir)?;
            let paths = Paths {
                dir: paths.dir.clone(),
                replica: links.replica(),
                nbdctl: self.old.clone(),
            };
            programs.push(Program { name: "old", paths, _links: Some(links) });
        }
        Ok(programs)
    }
}
