//! Splits an export name into a volume and the access that the client asks for.
//!
//! | export | access |
//! | --- | --- |
//! | `vol@ro` | read-only |
//! | `vol@ro,branch` | the same, and the description names the volume's branch |
//! | `vol@single` | the only writer, until its connection ends |
//! | `vol@single:ID` | the only writer, over all connections with this writer ID |
//! | `vol@single:ID,resume` | the same, if no other writer has attached since |
//! | `vol@single:ID,migratable` | like `vol@single:ID`, and incoming writers may follow |
//! | `vol@single:ID,incoming` | reads behind such a writer, until its first mutation takes over |
//! | `vol@single:ID,place` | none; the description tells where the writer stands |
//!
//! The last `@` begins the suffix. With any other suffix, the whole name is a volume's name. If no
//! volume has that name, it may be the [`SnapshotName`](nbd_model::SnapshotName) of a snapshot.

use nbd_model::{Access, InvalidWriterId, WriterId, WriterMode, volume_name};

/// A volume, and what a client wants to do with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Target<'a> {
    pub(super) volume: &'a str,
    pub(super) access: Access,
    /// `Plain` unless the client has a writer ID.
    pub(super) mode: WriterMode,
    /// The client wants the volume's branch in place of its description.
    pub(super) wants_branch: bool,
}

impl<'a> Target<'a> {
    /// The volume with exactly this name, for a shared writer.
    pub(super) const fn plain(export: &'a str) -> Self {
        Self {
            volume: volume_name(export),
            access: Access::Shared,
            mode: WriterMode::Plain,
            wants_branch: false,
        }
    }

    /// The meaning of `export`, unless a volume has exactly this name.
    pub(super) fn parse(export: &'a str) -> Result<Self, InvalidWriterId> {
        let Some((volume, suffix)) = export.rsplit_once('@') else {
            return Ok(Self::plain(export));
        };
        let (access, mode) = match (suffix, suffix.strip_prefix("single:")) {
            ("ro" | "ro,branch", _) => (Access::ReadOnly, WriterMode::Plain),
            ("single", _) => (Access::Single(None), WriterMode::Plain),
            (_, None) if WriterMode::split(suffix).0 == "single" => return Err(InvalidWriterId),
            (_, Some(rest)) => {
                let (id, mode) = WriterMode::split(rest);
                (Access::Single(Some(id.parse()?)), mode)
            }
            (_, None) => return Ok(Self::plain(export)),
        };
        let wants_branch = suffix == "ro,branch";
        Ok(Self { volume: volume_name(volume), access, mode, wants_branch })
    }

    /// Whether an attach may create the volume. A reader expects data, as does a writer that
    /// resumes or migrates. A new volume must not hide the suffix of another one.
    pub(super) fn may_create(&self) -> bool {
        let has_suffix = Self::parse(self.volume) != Ok(Self::plain(self.volume));
        self.access != Access::ReadOnly && self.mode == WriterMode::Plain && !has_suffix
    }

    pub(super) const fn writer(&self) -> Option<WriterId> {
        match self.access {
            Access::Single(writer) => writer,
            Access::Shared | Access::ReadOnly => None,
        }
    }

    pub(super) const fn is_single(&self) -> bool {
        matches!(self.access, Access::Single(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "000000000000000000000000000000ab";

    #[test]
    fn the_last_suffix_selects_the_access() {
        let device = Access::Single(WriterId::new(0xab));
        for (export, volume, access, resumes, may_create) in [
            ("vol", "vol", Access::Shared, false, true),
            ("", "default", Access::Shared, false, true),
            ("me@host", "me@host", Access::Shared, false, true),
            ("vol@RO", "vol@RO", Access::Shared, false, true),
            ("vol@ro", "vol", Access::ReadOnly, false, false),
            ("vol@ro,branch", "vol", Access::ReadOnly, false, false),
            ("@ro", "default", Access::ReadOnly, false, false),
            ("me@host@single", "me@host", Access::Single(None), false, true),
            ("vol@ro@single", "vol@ro", Access::Single(None), false, false),
            (&format!("vol@single:{ID}"), "vol", device, false, true),
            (&format!("vol@single:{ID},resume"), "vol", device, true, false),
        ] {
            let target = Target::parse(export).unwrap();
            let mode = if resumes { WriterMode::Resume } else { WriterMode::Plain };
            let wants_branch = export.ends_with(",branch");
            assert_eq!(target, Target { volume, access, mode, wants_branch }, "{export}");
            assert_eq!(target.may_create(), may_create, "{export}");
        }
    }

    #[test]
    fn the_suffixes_of_a_migration_need_an_id_and_create_no_volume() {
        for mode in [WriterMode::Migratable, WriterMode::Incoming, WriterMode::Place] {
            let export = mode.export("vol", ID.parse().unwrap());
            let target = Target::parse(&export).unwrap();
            assert_eq!((target.volume, target.mode, target.may_create()), ("vol", mode, false));
            for bad in [format!("{export},resume"), format!("vol@single{}", mode.suffix())] {
                assert_eq!(Target::parse(&bad), Err(InvalidWriterId), "{bad}");
            }
        }
    }

    #[test]
    fn a_mistyped_writer_id_is_an_error() {
        let (zero, upper) = ("0".repeat(32), ID.to_uppercase());
        for id in ["", "ab", ",resume", &zero, &upper, &format!("{ID},"), &format!("{ID},ro")] {
            assert_eq!(Target::parse(&format!("vol@single:{id}")), Err(InvalidWriterId), "{id}");
        }
        assert_eq!(Target::parse("vol@single,resume"), Err(InvalidWriterId));
    }
}
