//! The errors for input that cannot be imported directly, each with a command that works.

use std::fs::File;
use std::path::{Path, PathBuf};

use nbd_api::text::shell_word;

use super::failure::Failure;
use super::failure::FailureKind::Other;
use super::format::{Container, ImageKind, Remedy};
use super::journal::with_suffix;
use crate::human;

/// The number of an archive's files that an error names.
pub(super) const FILES_NAMED_MAX: usize = 20;

const AS_RAW: Option<&str> = Some("--format=raw");

/// The error for `file`, to which `argument` in the command `line` has led.
pub(super) fn refuse_file(
    line: &[String],
    argument: &Path,
    file: &Path,
    kind: ImageKind,
) -> Failure {
    let shown = file.display();
    let raw = format!("to copy it unchanged: {}", amended_command(line, argument, file, AS_RAW));
    let out = unused_name(&file.with_extension(""));
    let (from, to) = (word(file), word(&out));
    let fill = |command: &str| fill(command, file, &out);
    let (packer, unpack, flag) = match kind {
        ImageKind::Archive(packer, command) => {
            (packer, format!("mkdir {to} && {}", fill(command)), Some("--find-image"))
        }
        ImageKind::Packed(packer, command) if command.contains("{}") => {
            (packer, format!("{} > {to}", fill(command)), None)
        }
        ImageKind::Packed(packer, command) => (packer, format!("{command} < {from} > {to}"), None),
        ImageKind::Container(container) => {
            let message = format!("{shown} is {}, and not a raw disk", container.what);
            let hint = conversion(line, argument, file, container, "");
            return Failure::new(Other, message).hint(hint).hint(raw);
        }
        ImageKind::Luks | ImageKind::Disk(_) => {
            return Failure::new(Other, format!("{shown} is a disk encrypted with LUKS")).hint(raw);
        }
    };
    let message = format!("{shown} is packed with {packer}, and is not a disk image itself");
    let mut failure = Failure::new(Other, message);
    if let Some(container) = Container::by_name(&out).filter(|_| flag.is_none()) {
        let hint = conversion(line, argument, &out, container, &unpack);
        return failure
            .note(format!("by its name, it holds {}", container.what))
            .hint(hint)
            .hint(raw);
    }
    let import = amended_command(line, argument, &out, flag);
    if let Some(members) = tar_members(file) {
        failure = failure.note(format!("its files include {members}"));
    }
    failure.hint(format!("unpack it first: {unpack} && {import}")).hint(raw)
}

/// The error for standard input.
pub(super) fn refuse_stream(line: &[String], kind: ImageKind) -> Failure {
    let (stream, file) = (Path::new("-"), unused_name(Path::new("image")));
    let raw = amended_command(line, stream, stream, AS_RAW);
    let store = format!("> {} && {}", word(&file), amended_command(line, stream, &file, None));
    let unchanged = format!("to copy it unchanged: | {raw}");
    let (what, command) = match kind {
        ImageKind::Luks => ("a disk encrypted with LUKS".to_owned(), format!("| {raw}")),
        ImageKind::Container(container) => {
            let message = format!("standard input is {}, and not a raw disk", container.what);
            return Failure::new(Other, message)
                .hint(format!("end the pipeline with: > {}", word(&file)))
                .hint(conversion(line, stream, &file, container, ""))
                .hint(unchanged);
        }
        // In a pipeline, the import would succeed although the unpacker finds its input cut short.
        ImageKind::Packed(packer, unpack) if !unpack.contains("{}") => {
            (format!("packed with {packer}"), format!("| {unpack} {store}"))
        }
        ImageKind::Packed(packer, _) | ImageKind::Archive(packer, _) => {
            (format!("packed with {packer}"), store)
        }
        ImageKind::Disk(format) => {
            (format!("a {format} image, which needs a seekable file"), store)
        }
    };
    Failure::new(Other, format!("standard input is {what}"))
        .hint(format!("end the pipeline with: {command}"))
        .hint(unchanged)
}

/// The hint that leads from the container `file` to an import. The command `unpack` creates the
/// file, unless it is empty.
fn conversion(
    line: &[String],
    argument: &Path,
    file: &Path,
    container: &Container,
    unpack: &str,
) -> String {
    let (command, suffix, flag) = match container.remedy {
        Remedy::Image(command) => (command, ".img", None),
        Remedy::Disks(command) => (command, ".disks", Some("--find-image")),
        Remedy::Steps(steps) if unpack.is_empty() => return format!("to get a raw image, {steps}"),
        Remedy::Steps(steps) => return format!("to get a raw image, run `{unpack}`; then {steps}"),
    };
    let out = unused_name(&with_suffix(file, suffix));
    let (convert, import) =
        (fill(command, file, &out), amended_command(line, argument, &out, flag));
    let and = if unpack.is_empty() { "" } else { " && " };
    format!("make a raw image first: {unpack}{and}{convert} && {import}")
}

/// Puts `file` in the place of `{}`, and `out` in that of `{out}`.
fn fill(command: &str, file: &Path, out: &Path) -> String {
    // One pass, because a name may itself contain a placeholder.
    let parts = command.split("{}").map(|it| it.replace("{out}", &word(out)));
    parts.collect::<Vec<_>>().join(&word(file))
}

/// The error for an empty image. A failed download or pipeline leaves one, and importing it would
/// erase the volume.
pub(super) fn refuse_empty(image: &str) -> Failure {
    Failure::new(Other, format!("{image} is empty; nothing was imported"))
        .hint("to fill the volume with zeroes, add --format raw")
}

/// The command `line`, with `file` replaced by `other`, and with `flag` added.
pub(super) fn amended_command(
    line: &[String],
    file: &Path,
    other: &Path,
    flag: Option<&str>,
) -> String {
    let mut line = line.to_vec();
    if let Some(argument) = line.iter_mut().skip(1).find(|it| **it == file.to_string_lossy()) {
        *argument = other.to_string_lossy().into_owned();
    }
    if let Some(flag) = flag.filter(|flag| line.iter().all(|it| it != flag)) {
        let end = line.iter().position(|it| it == "--").unwrap_or(line.len());
        line.insert(end, flag.to_owned());
    }
    line.iter().map(|it| shell_word(it)).collect::<Vec<_>>().join(" ")
}

/// Quotes a path. Programs could take a bare name for a flag, and tar also for `HOST:FILE`.
fn word(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_ambiguous = path.is_relative() && (text.starts_with(['-', '@']) || text.contains(':'));
    shell_word(&format!("{}{text}", if is_ambiguous { "./" } else { "" }))
}

/// A name like `path` that a printed command can write to, without destroying a file.
fn unused_name(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    while path.symlink_metadata().is_ok() {
        path = with_suffix(&path, ".unpacked");
    }
    path
}

/// The names of the first members, if `file` is a tar archive.
fn tar_members(file: &Path) -> Option<String> {
    let mut archive = tar::Archive::new(File::open(file).ok()?);
    // Raw entries are never read into memory, whatever length they claim.
    let entries = archive.entries_with_seek().ok()?.raw(true).map_while(Result::ok);
    let files = entries.filter(|entry| entry.header().entry_type().is_file()).take(FILES_NAMED_MAX);
    let names: Vec<_> =
        files.map(|it| human::name(&String::from_utf8_lossy(&it.path_bytes()))).collect();
    (!names.is_empty()).then(|| names.join(", "))
}
