//! The licences of all third-party code in the program.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde_json::Value;

use super::program::Program;
use super::tree::files_below;
use crate::process;

/// How the names of licence files start, in upper case.
const FILE_NAMES: [&str; 6] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"];

const INTRODUCTION: &str = "\
Third-party code in Cinderblock

The program contains the Rust standard library (MIT OR Apache-2.0, copyright The Rust Project
Developers) and Swagger UI (Apache-2.0, copyright SmartBear Software Inc.).
";

const STATIC_LIBRARIES: &str = "
The program is statically linked with the GNU C Library (LGPL-2.1-or-later, copyright Free Software
Foundation, Inc.; https://www.gnu.org/software/libc/) and with libgcc (GPL-3.0-or-later WITH
GCC-exception-3.1). To use another C library, build Cinderblock from its source.
";

/// For crates that declare the MIT licence, but contain no licence file.
const MIT: &str = "\
Permission is hereby granted, free of charge, to any person obtaining a copy of this software and
associated documentation files (the \"Software\"), to deal in the Software without restriction,
including without limitation the rights to use, copy, modify, merge, publish, distribute,
sublicense, and/or sell copies of the Software, and to permit persons to whom the Software is
furnished to do so, subject to the following conditions:

The above copyright notice and this permission notice shall be included in all copies or substantial
portions of the Software.

THE SOFTWARE IS PROVIDED \"AS IS\", WITHOUT WARRANTY OF ANY KIND, EXPRESS OR IMPLIED, INCLUDING BUT
NOT LIMITED TO THE WARRANTIES OF MERCHANTABILITY, FITNESS FOR A PARTICULAR PURPOSE AND
NONINFRINGEMENT. IN NO EVENT SHALL THE AUTHORS OR COPYRIGHT HOLDERS BE LIABLE FOR ANY CLAIM, DAMAGES
OR OTHER LIABILITY, WHETHER IN AN ACTION OF CONTRACT, TORT OR OTHERWISE, ARISING FROM, OUT OF OR IN
CONNECTION WITH THE SOFTWARE OR THE USE OR OTHER DEALINGS IN THE SOFTWARE.";

/// Lists the crates in `program`, and then each distinct licence text with the crates that use it.
pub(super) fn collect(root: &Path, program: &Program) -> anyhow::Result<String> {
    let mut list = INTRODUCTION.to_owned();
    list += if program.is_static { STATIC_LIBRARIES } else { "" };
    list += "\nThe program contains these crates. The texts of their licences follow the list.\n\n";
    let mut users: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, package) in shipped_crates(root, &program.target())? {
        writeln!(list, "{name}: {}", package["license"].as_str().unwrap_or("see below"))?;
        for text in texts(root, &package).with_context(|| format!("find the licence of {name}"))? {
            users.entry(text.trim().to_owned()).or_default().insert(name.clone());
        }
    }
    let rule = "=".repeat(100);
    for (text, names) in users {
        let names = Vec::from_iter(names).join("\n");
        write!(list, "\n{rule}\n{names}\n{rule}\n\n{text}\n")?;
    }
    Ok(list)
}

/// The metadata of each third-party crate that is linked into `nbdctl`, by `NAME vVERSION`.
fn shipped_crates(root: &Path, target: &str) -> anyhow::Result<BTreeMap<String, Value>> {
    // Only `cargo tree` omits the dependencies that features of tests and tools enable.
    let mut tree = process::cargo(root);
    tree.args(["tree", "--locked", "--package=nbdctl", "--edges=normal,no-proc-macro"]);
    let tree = process::output(tree.args(["--prefix=none", "--color=never", "--target", target]))?;
    let tree = String::from_utf8(tree)?;
    let linked: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(" (").next()).collect();

    let mut metadata = process::cargo(root);
    metadata.args(["metadata", "--format-version=1", "--locked", "--filter-platform", target]);
    let metadata: Value = serde_json::from_slice(&process::output(&mut metadata)?)?;
    let packages = metadata["packages"].as_array().context("cargo metadata lists no packages")?;
    let shipped = packages.iter().filter_map(|package| {
        let name = format!("{} v{}", package["name"].as_str()?, package["version"].as_str()?);
        let is_third_party = !package["source"].is_null();
        (is_third_party && linked.contains(name.as_str())).then(|| (name, package.clone()))
    });
    Ok(shipped.collect())
}

/// The licence files of a crate, also those of code that it includes. For a crate without such
/// files, the standard text of its licence.
fn texts(root: &Path, package: &Value) -> anyhow::Result<Vec<String>> {
    let manifest = Path::new(package["manifest_path"].as_str().context("it has no manifest")?);
    let mut files = files_below(manifest.parent().context("it has no directory")?)?;
    files.retain(|file| is_licence(file));
    let read = |file: &PathBuf| Ok(String::from_utf8_lossy(&fs::read(file)?).into_owned());
    if !files.is_empty() {
        return files.iter().map(read).collect();
    }
    let licence = package["license"].as_str().unwrap_or_default();
    let offers = |name| licence.replace('/', " OR ").split(" OR ").any(|choice| choice == name);
    if offers("Apache-2.0") {
        Ok(vec![read(&root.join("LICENSE"))?])
    } else if offers("MIT") {
        let authors = package["authors"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let authors = authors.collect::<Vec<_>>().join(", ");
        let holder = if authors.is_empty() { "the authors of the crate" } else { &authors };
        Ok(vec![format!("Copyright (c) {holder}\n\n{MIT}")])
    } else {
        bail!("it has no licence file; add the text of {licence:?} to {}", file!())
    }
}

fn is_licence(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
    FILE_NAMES.iter().any(|start| name.starts_with(start)) && !name.ends_with(".RS")
}
