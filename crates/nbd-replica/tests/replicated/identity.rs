//! A node refuses the data directory of another node.

use std::fs;
use std::path::Path;

use crate::{MIB, assert_pattern, cluster, fill};

fn swap(one: &Path, other: &Path) {
    let aside = one.with_extension("aside");
    fs::rename(one, &aside).unwrap();
    fs::rename(other, one).unwrap();
    fs::rename(&aside, other).unwrap();
}

#[test]
fn nodes_refuse_each_others_data_directories() {
    let mut cluster = cluster();
    fill(&mut cluster.at(0).connect("volume").unwrap(), 0, 2 * MIB, 0);
    for at in [0, 1] {
        assert!(cluster.at_mut(at).terminate().success());
    }
    let paths = [0, 1].map(|at| cluster.at(at).data_directory().to_owned());
    swap(&paths[0], &paths[1]);
    for at in [0, 1] {
        cluster.at_mut(at).spawn();
        let status = cluster.at_mut(at).wait_exit();
        assert!(!status.success(), "{status}");
        let stderr = cluster.at(at).stderr();
        let line = stderr.lines().find(|line| line.starts_with("error: ")).unwrap_or_default();
        assert!(line.contains("nbd-1-1") && line.contains("nbd-1-2"), "{stderr}");
    }
    swap(&paths[0], &paths[1]);
    for at in [0, 1] {
        cluster.at_mut(at).spawn();
    }
    cluster.wait_until_serving();
    assert_pattern(&mut cluster.at(1).connect("volume").unwrap(), 0, 2 * MIB, 0);
    cluster.wait_until_equal();
}
