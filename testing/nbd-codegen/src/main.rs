//! Generates the gRPC code from `/proto`. `cargo xtask proto` runs this program.
//!
//! The result is committed, so that users compile no generator. A test checks that it is current.
//! prost generates the messages, and [`services`] generates the clients and servers.

mod services;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use prost_build::{Config, Module};

use crate::services::Generator;

/// Each package, and its generated file relative to the root of the repository.
const PACKAGES: [(&str, &str, Generator); 2] = [
    ("cinderblock.v1", "crates/nbd-rpc/generated/cinderblock.v1.rs", Generator::ClientsAndServers),
    ("csi.v1", "crates/nbd-csi/generated/csi.v1.rs", Generator::Servers),
];

/// The messages with secrets. Their crate implements `Debug` itself.
const WITH_SECRETS: [&str; 2] =
    [".csi.v1.NodeStageVolumeRequest", ".csi.v1.NodePublishVolumeRequest"];

fn main() -> Result<()> {
    for (package, file, generator) in PACKAGES {
        let code = generate(package, generator)?;
        // A new modification time would make cargo compile most of the workspace again.
        if fs::read_to_string(root().join(file)).ok().as_ref() != Some(&code) {
            fs::write(root().join(file), code).with_context(|| format!("write {file}"))?;
            println!("wrote {file}");
        }
    }
    Ok(())
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn generate(package: &str, generator: Generator) -> Result<String> {
    let proto = root().join("proto");
    let directory = proto.join(package.replace('.', "/"));
    let list = || format!("list {}", directory.display());
    let mut files = Vec::new();
    for entry in fs::read_dir(&directory).with_context(list)? {
        let path = entry.with_context(list)?.path();
        if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    files.sort();
    let descriptors = protox::compile(&files, [proto]).context("compile the files in proto/")?;
    let module = Module::from_protobuf_package_name(package);
    let requests = descriptors.file.into_iter().map(|file| (module.clone(), file)).collect();
    let mut config = Config::new();
    config.bytes(["."]).skip_debug(WITH_SECRETS).service_generator(Box::new(generator));
    let mut code = config.generate(requests).context("generate the code")?;
    code.remove(&module).with_context(|| format!("proto/ has no package {package}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_committed_code_matches_the_proto_files() {
        for (package, file, generator) in PACKAGES {
            let committed = fs::read_to_string(root().join(file)).unwrap();
            let is_current = committed == generate(package, generator).unwrap();
            assert!(is_current, "{file} does not match proto/: run `cargo xtask proto`");
        }
    }
}
