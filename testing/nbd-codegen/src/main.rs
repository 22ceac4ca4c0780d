//! Generates the code of `nbd-rpc` from `/proto`. `cargo xtask proto` runs this program.
//!
//! The result is committed, so that users compile no generator. A test checks that it is current.
//! prost generates the messages, and [`services`] generates the clients and servers.

mod services;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use prost_build::{Config, Module};

const PACKAGE: &str = "cinderblock.v1";

/// The generated file, relative to the root of the repository.
const GENERATED: &str = "crates/nbd-rpc/generated/cinderblock.v1.rs";

fn main() -> Result<()> {
    fs::write(root().join(GENERATED), generate()?).with_context(|| format!("write {GENERATED}"))?;
    println!("wrote {GENERATED}");
    Ok(())
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn generate() -> Result<String> {
    let proto = root().join("proto");
    let directory = proto.join(PACKAGE.replace('.', "/"));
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
    let module = Module::from_protobuf_package_name(PACKAGE);
    let requests = descriptors.file.into_iter().map(|file| (module.clone(), file)).collect();
    let mut config = Config::new();
    config.bytes(["."]).service_generator(Box::new(services::Generator));
    let mut code = config.generate(requests).context("generate the code")?;
    code.remove(&module).with_context(|| format!("proto/ has no package {PACKAGE}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_committed_code_matches_the_proto_files() {
        let committed = fs::read_to_string(root().join(GENERATED)).unwrap();
        let is_current = committed == generate().unwrap();
        assert!(is_current, "{GENERATED} does not match proto/: run `cargo xtask proto`");
    }
}
