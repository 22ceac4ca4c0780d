//! Export names, export properties and the result of a handshake.

use std::fmt;

use crate::constants::TransmissionFlags;
use crate::limits::{EXPORT_BYTES_MAX, EXPORT_NAME_BYTES_MAX};

/// An export's name: at most [`EXPORT_NAME_BYTES_MAX`] bytes of UTF-8 without NUL. The empty name
/// selects the default export. Names are compared byte by byte, and are never used as paths or C
/// strings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ExportName(String);

impl ExportName {
    /// Validates a name received from a peer.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, ExportNameError> {
        // Check the length first, to avoid scanning an oversized name.
        if bytes.len() > EXPORT_NAME_BYTES_MAX {
            return Err(ExportNameError::TooLong { length: bytes.len() });
        }
        let name = std::str::from_utf8(bytes).map_err(|_| ExportNameError::NotUtf8)?;
        if name.contains('\0') {
            return Err(ExportNameError::Nul);
        }
        Ok(Self(name.to_owned()))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name's bytes on the wire. Shard placement hashes the same bytes.
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// Whether this is the empty name, which selects the default export.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl std::str::FromStr for ExportName {
    type Err = ExportNameError;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::from_bytes(name.as_bytes())
    }
}

impl fmt::Display for ExportName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Why an export name is invalid. The error omits the name, because it is untrusted input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExportNameError {
    /// Longer than [`EXPORT_NAME_BYTES_MAX`].
    #[error("an export name has {length} bytes, {EXPORT_NAME_BYTES_MAX} are allowed")]
    TooLong {
        /// Bytes of the refused name.
        length: usize,
    },
    /// Not UTF-8.
    #[error("an export name is not UTF-8")]
    NotUtf8,
    /// Contains a NUL.
    #[error("an export name contains a NUL")]
    Nul,
}

/// An export as the server describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportInfo {
    /// The canonical name, sent on request. It may differ from the name that the client used, for
    /// example for the default export.
    pub name: ExportName,
    /// A human-readable description, or empty. It is sent on request, truncated to
    /// [`limits::DESCRIPTION_BYTES_MAX`](crate::limits::DESCRIPTION_BYTES_MAX).
    pub description: String,
    /// Bytes of the export, at most [`EXPORT_BYTES_MAX`].
    pub size: u64,
    /// Whether commands that write are refused.
    pub read_only: bool,
}

impl ExportInfo {
    /// The transmission flags of this export for the given reply style.
    ///
    /// `CAN_MULTI_CONN` and `SEND_FUA` hold because every write is durable and visible to all
    /// connections before its reply. A read-only export omits the flags of write commands, as in
    /// qemu and nbdkit.
    ///
    /// # Panics
    ///
    /// If the size exceeds [`EXPORT_BYTES_MAX`]. This is a server bug; a peer cannot cause it.
    pub fn transmission_flags(&self, replies: ReplyStyle) -> TransmissionFlags {
        assert!(self.size <= EXPORT_BYTES_MAX, "export of {} bytes", self.size);
        let mut flags = TransmissionFlags::HAS_FLAGS
            | TransmissionFlags::SEND_FLUSH
            | TransmissionFlags::SEND_FUA
            | TransmissionFlags::SEND_CACHE
            | TransmissionFlags::CAN_MULTI_CONN;
        flags = if self.read_only {
            flags | TransmissionFlags::READ_ONLY
        } else {
            flags
                | TransmissionFlags::SEND_TRIM
                | TransmissionFlags::SEND_WRITE_ZEROES
                | TransmissionFlags::SEND_FAST_ZERO
        };
        if replies != ReplyStyle::Simple {
            flags = flags | TransmissionFlags::SEND_DF;
        }
        flags
    }
}

/// Why the server refuses an export. The messages never echo client input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExportRefusal {
    /// The export does not exist or is hidden from this client: `NBD_REP_ERR_UNKNOWN`.
    Unknown,
    /// The export does not exist, and the given text says what to do: `NBD_REP_ERR_UNKNOWN`.
    Missing(&'static str),
    /// Forbidden by the server's settings: `NBD_REP_ERR_POLICY`.
    Policy,
    /// Forbidden for the given reason, such as another writer: `NBD_REP_ERR_POLICY`.
    Forbidden(&'static str),
    /// Another client holds the export, and the given text names it: `NBD_REP_ERR_POLICY`.
    Held(String),
    /// The name asks for a feature that the server cannot offer: `NBD_REP_ERR_UNSUP`.
    Unsupported(&'static str),
    /// The name breaks the given rule: `NBD_REP_ERR_INVALID`.
    Invalid(&'static str),
    /// The server is shutting down: `NBD_REP_ERR_SHUTDOWN`.
    Shutdown,
    /// The export is temporarily unavailable for the given reason, such as a missing leader:
    /// `NBD_REP_ERR_PLATFORM`.
    Platform(&'static str),
    /// Another server has refused with this reply type and text.
    Forwarded(u32, String),
}

/// The reply format, ordered by capability. Extended replies imply extended requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum ReplyStyle {
    /// One header, and data only for a read that succeeded.
    #[default]
    Simple,
    /// Chunks with 20-byte headers.
    Structured,
    /// Chunks with 32-byte headers, requests with 64-bit lengths.
    Extended,
}

/// The result of a successful handshake on the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Negotiated {
    /// The attached export.
    pub export: ExportInfo,
    /// The format of requests and replies.
    pub replies: ReplyStyle,
    /// Id of `base:allocation`, if the client selected it for this export; without it
    /// `NBD_CMD_BLOCK_STATUS` is refused. `Some` only if `replies` is not simple.
    pub allocation_context: Option<u32>,
}
