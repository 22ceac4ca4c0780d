//! The Helm chart. It is a plain archive, so the build needs no Helm.

use std::fs;
use std::path::{Path, PathBuf};

use super::tree::{Tree, files_below};
use super::{Registry, Release, VERSION, archive};

const NAME: &str = "cinderblock";

/// With a `registry`, the chart uses its images by default.
pub(super) fn make(
    release: &Release<'_>,
    registry: Option<&Registry>,
    output: &Path,
) -> anyhow::Result<PathBuf> {
    let (tree, source) = (Tree::new()?, release.root.join("deploy/chart"));
    for file in files_below(&source)? {
        tree.copy(&file, &format!("{NAME}/{}", file.strip_prefix(&source)?.display()))?;
    }
    // These are links in the checkout.
    for file in ["files/alerts.yml", "files/dashboard.json"] {
        tree.copy(&source.join(file), &format!("{NAME}/{file}"))?;
    }
    if let Some(registry) = registry {
        let values = fs::read_to_string(source.join("values.yaml"))?;
        let line = format!("repository: \"{}\"", registry.qualify(NAME));
        tree.write(&format!("{NAME}/values.yaml"), values.replacen("repository: \"\"", &line, 1))?;
    }
    let script = release.root.join("deploy/kubernetes/update-replicas.sh");
    tree.copy_executable(&script, &format!("{NAME}/update-replicas.sh"))?;
    archive::pack(release, &tree, NAME, output.join(format!("{NAME}-{VERSION}.tgz")))
}
