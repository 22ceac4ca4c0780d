//! Request validation, and the error for each violation.
//!
//! | what is wrong | reply |
//! | --- | --- |
//! | unknown command, unknown flag, flag of another command | `NBD_EINVAL` |
//! | a command other than write with `PAYLOAD_LEN` | `NBD_EINVAL`, its payload consumed |
//! | write, trim or write zeroes on a read-only export | `NBD_EPERM` |
//! | write or write zeroes past the end | `NBD_ENOSPC` |
//! | read, trim, cache or block status past the end | `NBD_EINVAL` |
//! | read longer than the maximum payload | `NBD_EOVERFLOW` |
//! | write longer than the maximum payload | `NBD_EINVAL` |
//! | flush with an offset or a length | `NBD_EINVAL` |
//! | block status without a context, or of length zero | `NBD_EINVAL` |
//!
//! The specification prescribes `NBD_EOVERFLOW` when "a command without payload requests a length
//! larger than an advertised maximum payload length" ("Error values"). `NBD_ENOTSUP` never occurs,
//! because zeroing is always fast. An empty block status request is refused because the reply needs
//! a non-empty extent.

use crate::constants::CommandFlags;
use crate::error::NbdError;
use crate::export::{Negotiated, ReplyStyle};
use crate::limits::{EXPORT_BYTES_MAX, REQUEST_PAYLOAD_BYTES_MAX};
use crate::request::{Command, CommandKind, RequestHeader};

/// Validates the requests of one connection. Only `size` can change after the handshake.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestValidator {
    pub(crate) size: u64,
    read_only: bool,
    pub(crate) replies: ReplyStyle,
    block_status: bool,
}

impl RequestValidator {
    pub(crate) fn new(negotiated: &Negotiated) -> Self {
        Self {
            size: negotiated.export.size,
            read_only: negotiated.export.read_only,
            replies: negotiated.replies,
            block_status: negotiated.allocation_context.is_some(),
        }
    }

    /// The number of payload bytes after `header`. Writes have a payload, and so does any extended
    /// request with the payload flag.
    ///
    /// The specification requires the flag on extended writes, but qemu's client (10.0) omits it
    /// and still sends the payload. A missing flag is therefore tolerated, as in qemu's server.
    pub(crate) fn payload_len(&self, header: &RequestHeader) -> u64 {
        let flagged = self.replies == ReplyStyle::Extended
            && header.flags.contains(CommandFlags::PAYLOAD_LEN);
        if flagged || CommandKind::from_code(header.command) == CommandKind::Write {
            header.length
        } else {
            0
        }
    }

    /// Returns the validated command, or the error for the client.
    pub(crate) fn validate(&self, header: &RequestHeader) -> Result<Command, ValidationError> {
        let kind = CommandKind::from_code(header.command);
        self.check_flags(kind, header.flags)?;
        if self.read_only && writes(kind) {
            return Err(ValidationError(NbdError::Perm, "the export is read-only"));
        }
        let RequestHeader { offset, length: len, .. } = *header;
        self.check_range(kind, offset, len)?;
        Ok(match kind {
            CommandKind::Read => {
                let dont_fragment = header.flags.contains(CommandFlags::DF);
                Command::Read { offset, len, dont_fragment }
            }
            CommandKind::Write => Command::Write { offset, len },
            CommandKind::Flush => Command::Flush,
            CommandKind::Trim => Command::Trim { offset, len },
            CommandKind::Cache => Command::Cache { offset, len },
            CommandKind::WriteZeroes => {
                let no_hole = header.flags.contains(CommandFlags::NO_HOLE);
                Command::WriteZeroes { offset, len, no_hole }
            }
            CommandKind::BlockStatus => {
                if !self.block_status {
                    return Err(invalid("no metadata context was selected"));
                }
                let req_one = header.flags.contains(CommandFlags::REQ_ONE);
                Command::BlockStatus { offset, len, req_one }
            }
            CommandKind::Unknown => return Err(invalid("unknown command")),
        })
    }

    /// Whether the request ends past the known size of the export, but could fit a larger export.
    pub(crate) fn is_past_end(&self, header: &RequestHeader) -> bool {
        let kind = CommandKind::from_code(header.command);
        let end = header.offset.checked_add(header.length);
        !matches!(kind, CommandKind::Flush | CommandKind::Unknown)
            && end.is_some_and(|end| end > self.size && end <= EXPORT_BYTES_MAX)
    }

    fn check_flags(&self, kind: CommandKind, flags: CommandFlags) -> Result<(), ValidationError> {
        let chunked = self.replies != ReplyStyle::Simple;
        let extended = self.replies == ReplyStyle::Extended;
        let own = match kind {
            CommandKind::Unknown => return Err(invalid("unknown command")),
            CommandKind::Read if chunked => CommandFlags::DF,
            CommandKind::Write if extended => CommandFlags::PAYLOAD_LEN,
            CommandKind::WriteZeroes => CommandFlags::NO_HOLE | CommandFlags::FAST_ZERO,
            CommandKind::BlockStatus => CommandFlags::REQ_ONE,
            _ => CommandFlags::NONE,
        };
        if extended && flags.contains(CommandFlags::PAYLOAD_LEN) && kind != CommandKind::Write {
            return Err(invalid("the command takes no payload"));
        }
        // FUA belongs to every command: "existing clients are known to set this bit".
        if !flags.without(own | CommandFlags::FUA).is_empty() {
            return Err(invalid("a flag does not belong to the command"));
        }
        Ok(())
    }

    fn check_range(&self, kind: CommandKind, offset: u64, len: u64) -> Result<(), ValidationError> {
        if kind == CommandKind::Flush {
            return if offset == 0 && len == 0 {
                Ok(())
            } else {
                Err(invalid("a flush has neither offset nor length"))
            };
        }
        if kind == CommandKind::Write && len > REQUEST_PAYLOAD_BYTES_MAX {
            return Err(invalid("the write is longer than the maximum payload"));
        }
        if offset.checked_add(len).is_none_or(|end| end > self.size) {
            let error = match kind {
                CommandKind::Write | CommandKind::WriteZeroes => NbdError::NoSpc,
                _ => NbdError::Inval,
            };
            return Err(ValidationError(error, "the range passes the end of the export"));
        }
        if kind == CommandKind::Read && len > REQUEST_PAYLOAD_BYTES_MAX {
            return Err(ValidationError(
                NbdError::Overflow,
                "the read is longer than the maximum payload",
            ));
        }
        if kind == CommandKind::BlockStatus && len == 0 {
            return Err(invalid("a block status request needs a length"));
        }
        Ok(())
    }
}

/// The error code and message for an invalid request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ValidationError(pub(crate) NbdError, pub(crate) &'static str);

const fn invalid(message: &'static str) -> ValidationError {
    ValidationError(NbdError::Inval, message)
}

const fn writes(kind: CommandKind) -> bool {
    matches!(kind, CommandKind::Write | CommandKind::Trim | CommandKind::WriteZeroes)
}
