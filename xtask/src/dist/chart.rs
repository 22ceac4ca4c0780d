//! The Helm chart. It is a plain archive, so the build needs no Helm.

use std::path::{Path, PathBuf};

use super::tree::{Tree, files_below};
use super::{Release, VERSION, archive};

const NAME: &str = "cinderblock";

pub(super) fn make(release: &Release<'_>, output: &Path) -> anyhow::Result<PathBuf> {
    let (tree, source) = (Tree::new()?, release.root.join("deploy/chart"));
    for file in files_below(&source)? {
        tree.copy(&file, &format!("{NAME}/{}", file.strip_prefix(&source)?.display()))?;
    }
    let script = release.root.join("deploy/kubernetes/update-replicas.sh");
    tree.copy_executable(&script, &format!("{NAME}/update-replicas.sh"))?;
    archive::pack(release, &tree, NAME, output.join(format!("{NAME}-{VERSION}.tgz")))
}
