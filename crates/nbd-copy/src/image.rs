//! Decides how an import reads a file, and checks all files of the image before qemu opens one.
//!
//! A guest writes the first bytes of a raw disk, and a stranger those of a downloaded image. So a
//! header alone proves neither the format, nor that the files that it names may be read.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};

use super::export::directory_of;
use super::failure::Failure;
use super::failure::FailureKind::Other;
use super::file::LocalFile;
use super::format::{self, Container, ImageKind};
use super::layout::{self, Layout};
use super::progress::Progress;
use super::{RAW, hints};
use crate::human;

/// The number of images in a backing chain. qemu gets all in one argument of at most 128 KiB.
const CHAIN_MAX: usize = 100;

/// Padding and freed blocks may follow an image: this much, or a quarter of its length.
const PADDING_BYTES_MAX: u64 = 256 << 10;

/// One image of a backing chain.
#[derive(Debug)]
pub(super) struct Layer {
    pub(super) path: PathBuf,
    pub(super) format: String,
    /// The external data file of a qcow2 image.
    pub(super) data_file: Option<PathBuf>,
}

/// The checks of one import.
pub(super) struct Inspection<'a> {
    pub(super) command_line: &'a [String],
    /// The file or directory on the command line.
    pub(super) argument: &'a Path,
    pub(super) image: &'a Path,
    pub(super) allow_outside_files: bool,
    pub(super) progress: &'a Progress,
}

impl Inspection<'_> {
    /// Returns the image, followed by its backing files. Blocks.
    pub(super) fn chain(&self, format: Option<String>) -> Result<Vec<Layer>> {
        let mut chain = Vec::new();
        let mut next = Some((self.image.to_owned(), format));
        while let Some((path, format)) = next.take() {
            let is_new = chain.iter().all(|layer: &Layer| layer.path != path);
            let image = self.image.display();
            ensure!(is_new, "the backing chain of {image} is a loop");
            ensure!(
                chain.len() < CHAIN_MAX,
                "{image} has too many backing files; merge them with `qemu-img convert`"
            );
            let file = LocalFile::open(&path)?;
            let (layout, format) = match format {
                Some(format) => (Layout::read(&file, &format)?, format),
                None => self.detect(&file)?,
            };
            if let Some(warning) = layout.warning {
                self.progress.warn(&format!("warning: {} {warning}", path.display()));
            }
            if format == RAW {
                let (name, (head, _)) = (path.display().to_string(), file.head_and_tail()?);
                warn_if_short(&name, &head, file.size(), self.progress);
            }
            let mut data_file = None;
            for (name, part) in layout.parts {
                let found = self.follow(&path, &name, "data file")?;
                part.check(&LocalFile::open(&found)?)?;
                data_file = Some(found).filter(|_| format == "qcow2");
            }
            if let Some((name, format)) = layout.backing {
                let found = self.follow(&path, &name, "backing file")?;
                let Ok(format) = format.as_deref().map(format::readable).transpose() else {
                    bail!("the backing file {} has an unsupported format", found.display());
                };
                next = Some((found, format));
            }
            chain.push(Layer { path, format, data_file });
        }
        Ok(chain)
    }

    /// Detects the format. Refuses to guess if the name or the length contradicts the content.
    fn detect(&self, file: &LocalFile) -> Result<(Layout, String)> {
        let (path, shown) = (file.path(), file.path().display());
        if file.size() == 0 {
            bail!(hints::refuse_empty(&shown.to_string()));
        }
        let is_backing = path != self.image;
        let refusal = |why: String, hint: &str| {
            let record = "record the format of this backing file with `qemu-img rebase -u -F`";
            Failure::new(Other, format!("{shown} {why}")).hint(if is_backing {
                record
            } else {
                hint
            })
        };
        let raw_hint = "if the file is a raw disk, such as an exported volume, add --format raw";
        let (named, (head, tail)) = (format::implied_format(path), file.head_and_tail()?);
        let by_name = Container::by_name(path).filter(|_| layout::partitioned_size(&head) == 0);
        let kind = format::recognise(&head, &tail).or_else(|| by_name.map(ImageKind::Container));
        let format = match (kind, named) {
            (Some(ImageKind::Disk(format)), _) => format,
            (Some(_), _) if is_backing => bail!(refusal("is packed or encrypted".to_owned(), "")),
            (Some(kind), _) => {
                bail!(hints::refuse_file(self.command_line, self.argument, path, kind))
            }
            // These formats lose their only magic number when the file is cut short. But macOS
            // also names raw disks `.dmg`, and a partition table can show that one is complete.
            (None, Some(named @ ("vpc" | "dmg")))
                if layout::partitioned_size(&head) != file.size() =>
            {
                let why = format!("is incomplete, or no {named} image: it has no footer");
                bail!(refusal(why, raw_hint));
            }
            (None, _) => return Ok((Layout::default(), RAW.to_owned())),
        };
        let ambiguous = |why: &str| {
            let hint = format!("{raw_hint}; otherwise add --format {format}");
            refusal(format!("looks like a {format} image, but {why}"), &hint)
        };
        ensure!(named != Some(RAW), ambiguous("its name says that it is raw"));
        let is_confirmed = named == Some(format);
        let layout = Layout::read(file, format).map_err(Failure::from).map_err(|failure| {
            if is_confirmed || is_backing { failure } else { failure.hint(raw_hint) }
        })?;
        let rest = file.size().saturating_sub(layout.len);
        if !is_confirmed && rest > PADDING_BYTES_MAX.max(layout.len / 4) {
            bail!(ambiguous(&format!("its last {} are no part of that image", human::size(rest))));
        }
        if layout.is_extent {
            let hint = "import the descriptor that lists it; --format vmdk reads this extent alone";
            bail!(refusal("is only an extent of a vmdk image".to_owned(), hint));
        }
        self.progress.info(&format!("reading {shown} as a {format} image"));
        Ok((layout, format.to_owned()))
    }

    /// Finds the file that the image `from` names, and fails unless the import may read it. A name
    /// is always a path, although qemu also knows URLs.
    fn follow(&self, from: &Path, name: &Path, role: &str) -> Result<PathBuf> {
        let path = directory_of(from).join(name);
        let needs = format!("{} needs the {role} {}", from.display(), name.display());
        let real = path.canonicalize().with_context(|| needs.clone())?;
        // Downloads often lie in a home directory, whose hidden files include keys.
        let is_visible = |rest: &Path| rest.iter().all(|it| !it.as_bytes().starts_with(b"."));
        let directory = directory_of(self.image).canonicalize().with_context(|| needs.clone())?;
        let is_inside = real.strip_prefix(&directory).is_ok_and(is_visible)
            && (directory.parent().is_some() || real.parent() == Some(&directory));
        let (is_allowed, real) = (is_inside && real.is_file(), real.display());
        if !is_allowed && !self.allow_outside_files {
            let message =
                format!("{needs}, which is outside the image's directory, hidden or a device");
            let hint = format!("if {real} belongs to the image, add --allow-outside-files");
            bail!(Failure::new(Other, message).hint(hint));
        }
        self.progress.info(&format!("reading the {role} {real}"));
        Ok(path)
    }
}

/// Warns if a raw image of `size` bytes, which starts with `head`, seems to be cut short.
pub(super) fn warn_if_short(image: &str, head: &[u8], size: u64, progress: &Progress) {
    let needed = layout::partitioned_size(head);
    if needed > size {
        progress.warn(&format!(
            "warning: {image} may be incomplete: it has {size} bytes, but its partition table \
             needs {needed}"
        ));
    }
}
