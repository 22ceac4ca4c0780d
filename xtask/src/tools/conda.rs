//! Installs the test tools that Debian lacks from conda-forge, into the target directory.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::process;

const PACKAGES: [&str; 7] = [
    "kubernetes-server=1.34.3",
    "kubernetes-client=1.34.3",
    "kubernetes-helm=4.2.0",
    "etcd=3.4.16",
    "grpcurl=1.9.3",
    "garage=2.2.0",
    "minio-server=2025.01.20.14.49.07",
];

/// Installs the packages if they are missing, or prints why it cannot.
pub(super) fn ensure(target: &Path, may_install: bool) {
    // Must match the path in `nbd_testkit::tools::conda_tool`.
    let directory = target.join("tools/conda");
    let (record, wanted) = (directory.join("installed"), PACKAGES.join(" "));
    if fs::read_to_string(&record).is_ok_and(|installed| installed == wanted) {
        return;
    }
    let Some(micromamba) = super::find("micromamba").filter(|_| may_install) else {
        println!(
            "tests with Kubernetes or S3 are skipped; they need micromamba to install {wanted}"
        );
        return;
    };
    println!("installing {wanted} into {}", directory.display());
    let _ = fs::remove_dir_all(&directory);
    let mut create = Command::new(micromamba);
    create.args(["create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge"]);
    let created = process::output(create.arg("--prefix").arg(&directory).args(PACKAGES));
    if let Err(error) = created.and_then(|_| Ok(fs::write(record, wanted)?)) {
        println!("installation failed, so tests with Kubernetes or S3 are skipped: {error:#}");
        // A partly installed tool would fail its tests instead of skipping them.
        let _ = fs::remove_dir_all(&directory);
    }
}
