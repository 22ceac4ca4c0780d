//! Checks the fields that several calls have: ids, names, sizes and capabilities.

use nbd_api::kubernetes::{Handle, MIGRATABLE};
use nbd_model::is_snapshot_name;
use nbd_model::limits::{VOLUME_BYTES_MAX, VOLUME_NAME_BYTES_MAX};
use nbd_mount::{FileSystem, HEADER_BYTES};
use tonic::{Code, Result, Status};
use xxhash_rust::xxh3::xxh3_128;

use crate::limits::{NAME_BYTES_MAX, PLAIN_NAME_BYTES_MAX, SIZE_STEP};
use crate::parameters::Parameters;
use crate::v1::volume_capability::AccessType;
use crate::v1::volume_capability::access_mode::Mode;
use crate::v1::{CapacityRange, VolumeCapability};

/// A supported way to use a volume.
pub(crate) struct Access<'a> {
    /// `None` for a raw device.
    pub(crate) file_system: Option<FileSystem>,
    pub(crate) mount_flags: &'a [String],
    pub(crate) read_only: bool,
    /// Whether several workloads of one machine may use the volume.
    pub(crate) is_shared: bool,
    /// Whether another machine may follow this one as the writer of a raw device.
    pub(crate) is_migratable: bool,
}

/// The sizes that a request allows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sizes {
    /// 0 if the request names none.
    pub(crate) required: u64,
    pub(crate) limit: u64,
}

impl<'a> Access<'a> {
    /// The code for a valid but unsupported capability depends on the call.
    pub(crate) fn parse(given: Option<&'a VolumeCapability>, unsupported: Code) -> Result<Self> {
        let given = given.ok_or_else(|| missing("volume_capability"))?;
        let refuse = |reason: String| Status::new(unsupported, reason);
        let mode = given.access_mode.unwrap_or_default().mode();
        let is_block = matches!(given.access_type, Some(AccessType::Block(_)));
        let is_migratable = is_block && mode == Mode::MultiNodeMultiWriter;
        let (read_only, is_shared) = match mode {
            Mode::Unknown => return Err(missing("a known access_mode")),
            Mode::SingleNodeWriter | Mode::SingleNodeSingleWriter => (false, false),
            Mode::SingleNodeMultiWriter => (false, true),
            Mode::SingleNodeReaderOnly => (true, false),
            Mode::MultiNodeReaderOnly => (true, true),
            Mode::MultiNodeMultiWriter if is_migratable => (false, true),
            Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => {
                return Err(refuse(format!(
                    "{} (ReadWriteMany) is not supported, because machines cannot share a \
                     writable disk: use ReadWriteOnce, ReadWriteOncePod or ReadOnlyMany; a \
                     virtual machine that migrates needs `volumeMode: Block`, and a storage class \
                     with `migratable: \"true\"`",
                    mode.as_str_name()
                )));
            }
        };
        let (file_system, mount_flags) = match &given.access_type {
            None => return Err(missing("the access type, block or mount,")),
            Some(AccessType::Block(_)) => (None, &[][..]),
            Some(AccessType::Mount(mount)) => {
                let named = optional(&mount.fs_type).map(str::parse).transpose().map_err(refuse)?;
                (Some(named.unwrap_or_default()), &mount.mount_flags[..])
            }
        };
        Ok(Self { file_system, mount_flags, read_only, is_shared, is_migratable })
    }

    /// Refuses `ReadWriteMany` unless the volume's `context` permits it. Without this consent, a
    /// user might expect a shared disk.
    pub(crate) fn check_context(&self, context: &Parameters, unsupported: Code) -> Result<()> {
        if !self.is_migratable || context.get(MIGRATABLE).is_some_and(|value| value == "true") {
            return Ok(());
        }
        Err(Status::new(
            unsupported,
            "ReadWriteMany needs a storage class with `migratable: \"true\"`, and serves only \
             virtual machines that migrate: otherwise use ReadWriteOnce",
        ))
    }

    /// The size of the smallest volume that has all these capabilities.
    pub(crate) fn size_min(
        all: &'a [VolumeCapability],
        context: &Parameters,
        unsupported: Code,
    ) -> Result<u64> {
        all.iter().try_fold(SIZE_STEP, |size, given| {
            let access = Self::parse(Some(given), unsupported)?;
            access.check_context(context, unsupported)?;
            Ok(size.max(access.file_system.map_or(0, FileSystem::size_min)))
        })
    }
}

impl Sizes {
    pub(crate) fn parse(range: Option<CapacityRange>) -> Result<Self> {
        let CapacityRange { required_bytes, limit_bytes } = range.unwrap_or_default();
        match (u64::try_from(required_bytes), u64::try_from(limit_bytes)) {
            (Ok(required), Ok(0)) => Ok(Self { required, limit: VOLUME_BYTES_MAX }),
            (Ok(required), Ok(limit)) if required <= limit => {
                Ok(Self { required, limit: limit.min(VOLUME_BYTES_MAX) })
            }
            _ => Err(Status::invalid_argument(format!(
                "capacity_range from {required_bytes} to {limit_bytes} is negative or empty"
            ))),
        }
    }

    /// Leaves room for a header of this size within the largest volume.
    pub(crate) fn after_header(self, header: u64) -> Self {
        Self { limit: self.limit.min(VOLUME_BYTES_MAX - header), ..self }
    }

    /// The smallest allowed size from `floor` on. `why` names what needs that much.
    pub(crate) fn at_least(self, floor: u64, why: &str) -> Result<u64> {
        let (size, why) = if self.required > floor {
            (self.required.next_multiple_of(SIZE_STEP), "the requested size in whole MiB")
        } else {
            (floor, why)
        };
        let Self { limit, .. } = self;
        let too_large = || format!("{why} is {size} bytes, but the limit is {limit} bytes");
        (size <= limit).then_some(size).ok_or_else(|| Status::out_of_range(too_large()))
    }
}

/// The part of a volume that its claim cannot use. No size of CSI includes it.
pub(crate) fn header_bytes(is_encrypted: bool) -> u64 {
    if is_encrypted { HEADER_BYTES } else { 0 }
}

/// What a claim can use of a volume with this size.
pub(crate) fn usable(size: u64, is_encrypted: bool) -> u64 {
    size.saturating_sub(header_bytes(is_encrypted))
}

pub(crate) fn handle<'a>(field: &str, text: &'a str) -> Result<Handle<'a>> {
    let handle = Handle::parse(text);
    required(field, handle.volume).map(|_| handle)
}

pub(crate) fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("{field} is missing"))
}

pub(crate) fn optional(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// An id or a path. Both have the same limit.
pub(crate) fn required<'a>(field: &str, text: &'a str) -> Result<&'a str> {
    within(VOLUME_NAME_BYTES_MAX, field, text)
}

/// The name in the cluster for the `name` of a request. Retries depend on it, so it never changes.
pub(crate) fn stored_name(name: &str) -> Result<String> {
    let name = within(NAME_BYTES_MAX, "name", name)?;
    let is_plain = name.len() <= PLAIN_NAME_BYTES_MAX && is_snapshot_name(name);
    Ok(if is_plain { name.to_owned() } else { digest(name) })
}

pub(crate) fn digest(text: &str) -> String {
    format!("csi-{:032x}", xxh3_128(text.as_bytes()))
}

fn within<'a>(bytes_max: usize, field: &str, text: &'a str) -> Result<&'a str> {
    if text.len() > bytes_max {
        return Err(Status::invalid_argument(format!("{field} has more than {bytes_max} bytes")));
    }
    optional(text).ok_or_else(|| missing(field))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::volume_capability::{AccessMode, BlockVolume, MountVolume};

    const MIB: i64 = 1 << 20;

    fn mount(mode: Mode, fs_type: &str) -> VolumeCapability {
        let mount = MountVolume { fs_type: fs_type.to_owned(), mount_flags: Vec::new() };
        VolumeCapability {
            access_mode: Some(AccessMode { mode: mode.into() }),
            access_type: Some(AccessType::Mount(mount)),
        }
    }

    fn parse(given: &VolumeCapability) -> Result<Access<'_>, Code> {
        Access::parse(Some(given), Code::FailedPrecondition).map_err(|status| status.code())
    }

    #[test]
    fn no_mode_lets_two_machines_share_a_writable_volume() {
        for (mode, read_only_and_shared) in [
            (Mode::SingleNodeWriter, Ok((false, false))),
            (Mode::SingleNodeSingleWriter, Ok((false, false))),
            (Mode::SingleNodeMultiWriter, Ok((false, true))),
            (Mode::SingleNodeReaderOnly, Ok((true, false))),
            (Mode::MultiNodeReaderOnly, Ok((true, true))),
            (Mode::MultiNodeSingleWriter, Err(Code::FailedPrecondition)),
            (Mode::MultiNodeMultiWriter, Err(Code::FailedPrecondition)),
            (Mode::Unknown, Err(Code::InvalidArgument)),
        ] {
            let found = parse(&mount(mode, "")).map(|access| (access.read_only, access.is_shared));
            assert_eq!(found, read_only_and_shared, "{mode:?}");
        }
    }

    #[test]
    fn only_a_raw_device_of_a_migratable_class_passes_between_machines() {
        let access_type = Some(AccessType::Block(BlockVolume {}));
        let raw = |mode| VolumeCapability { access_type: access_type.clone(), ..mount(mode, "") };
        assert!(!parse(&raw(Mode::SingleNodeMultiWriter)).unwrap().is_migratable);
        assert!(parse(&raw(Mode::MultiNodeSingleWriter)).is_err());
        let many = raw(Mode::MultiNodeMultiWriter);
        for (value, is_permitted) in [(None, false), (Some("false"), false), (Some("true"), true)] {
            let context: Parameters =
                value.map(|it| (MIGRATABLE.to_owned(), it.to_owned())).into_iter().collect();
            let checked = parse(&many).unwrap().check_context(&context, Code::InvalidArgument);
            assert_eq!(checked.is_ok(), is_permitted, "{value:?}");
        }
    }

    #[test]
    fn the_access_type_decides_the_file_system_and_the_smallest_size() {
        let named = |name| mount(Mode::SingleNodeWriter, name);
        let of_type = |access_type| VolumeCapability { access_type, ..named("") };
        let file_system = |given| parse(&given).map(|access| access.file_system);
        assert_eq!(file_system(named("")), Ok(Some(FileSystem::Ext4)));
        assert_eq!(file_system(named("XFS")), Ok(Some(FileSystem::Xfs)));
        assert_eq!(file_system(named("ntfs")), Err(Code::FailedPrecondition));
        assert_eq!(file_system(of_type(Some(AccessType::Block(BlockVolume {})))), Ok(None));
        assert_eq!(file_system(of_type(None)), Err(Code::InvalidArgument));
        let size = Access::size_min(
            &[named("xfs"), named("ext4")],
            &Parameters::new(),
            Code::InvalidArgument,
        );
        assert_eq!(size.unwrap(), FileSystem::Xfs.size_min());
    }

    #[test]
    fn sizes_are_rounded_up_but_stay_within_their_range() {
        for (required_bytes, limit_bytes, mib) in [
            (0, 0, Ok(16)),
            (20 * MIB, 20 * MIB, Ok(20)),
            (20 * MIB + 1, 0, Ok(21)),
            (20 * MIB + 1, 21 * MIB - 1, Err(Code::OutOfRange)),
            (0, 15 * MIB, Err(Code::OutOfRange)),
            (i64::MAX, i64::MAX, Err(Code::OutOfRange)),
            (2, 1, Err(Code::InvalidArgument)),
            (-1, 0, Err(Code::InvalidArgument)),
            (0, -1, Err(Code::InvalidArgument)),
        ] {
            let range = CapacityRange { required_bytes, limit_bytes };
            let size = Sizes::parse(Some(range)).and_then(|sizes| sizes.at_least(16 << 20, "ext4"));
            assert_eq!(size.map_err(|it| it.code()), mib.map(|mib: u64| mib << 20), "{range:?}");
        }
    }

    #[test]
    fn stored_names_never_change() {
        let plain = "a".repeat(48);
        assert_eq!(stored_name(&plain).unwrap(), plain);
        for name in ["a/b", "a@b", &"a".repeat(49), &"a".repeat(128)] {
            assert_eq!(stored_name(name).unwrap(), digest(name));
        }
        // The published XXH128 of the empty input.
        assert_eq!(digest(""), "csi-99aa06d3014798d86001c324468d497f");
        for name in ["", &"a".repeat(129)] {
            assert_eq!(stored_name(name).unwrap_err().code(), Code::InvalidArgument);
        }
    }
}
