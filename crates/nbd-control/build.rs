//! Copies the files of the API reference out of Swagger UI's archive, without decompressing them.
//!
//! The archive also has source code and other builds, which would add 1.3 MB to the program.
//! The crate `utoipa-swagger-ui` does similar work, but would make the first build 3 % longer.

use std::error::Error;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::{env, fs};

use rawzip::{CompressionMethod, ZipArchive};
use utoipa_swagger_ui_vendored::SWAGGER_UI_VENDORED;

/// Builds for JavaScript bundlers. No page loads them.
const UNUSED: [&str; 3] =
    ["swagger-ui.js", "swagger-ui-es-bundle.js", "swagger-ui-es-bundle-core.js"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    let directory = PathBuf::from(env::var_os("OUT_DIR").ok_or("cargo has not set OUT_DIR")?);
    let archive = ZipArchive::from_slice(SWAGGER_UI_VENDORED)?;
    let mut list = String::new();
    for record in archive.entries() {
        let record = record?;
        let path = String::from_utf8_lossy(record.file_path().as_bytes());
        let name = path.split_once('/').and_then(|(_, path)| path.strip_prefix("dist/"));
        let Some(name) = name.filter(|it| !record.is_dir() && !UNUSED.contains(it)) else {
            continue;
        };
        fs::write(directory.join(name), archive.get_entry(record.wayfinder())?.data())?;
        let is_deflated = record.compression_method() != CompressionMethod::STORE;
        writeln!(list, "({name:?}, {is_deflated}, include_bytes!({name:?})),")?;
    }
    Ok(fs::write(directory.join("reference.rs"), format!("&[{list}]"))?)
}
