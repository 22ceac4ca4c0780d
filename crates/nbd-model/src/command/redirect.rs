//! The commands of [`crate::redirect`]. They need [`crate::FormatLevel::SNAPSHOTS`].
//!
//! The header names the clone, and the body is its name.

use bytes::Bytes;

use super::{Command, CommandError, CommandHeader, CommandKind, encode_with_body, metadata_header};
use crate::ids::VolumeId;
use crate::limits::VOLUME_NAME_BYTES_MAX;
use crate::redirect::{Redirect, RedirectStep};

pub(super) const fn is_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= VOLUME_NAME_BYTES_MAX
}

/// Encodes one step in the life of a redirect.
///
/// # Errors
/// [`CommandError::BadName`] if the name is empty or too long.
pub fn encode_redirect_step(
    step: RedirectStep,
    redirect: &Redirect,
) -> Result<Bytes, CommandError> {
    if !is_name(&redirect.name) {
        return Err(CommandError::BadName);
    }
    let kind = match step {
        RedirectStep::Set => CommandKind::SetRedirect,
        RedirectStep::Remove => CommandKind::RemoveRedirect,
        RedirectStep::Confirm => CommandKind::ConfirmClone,
        RedirectStep::Discard => CommandKind::DiscardClone,
    };
    let header = CommandHeader { volume: redirect.volume, ..metadata_header(kind, 0) };
    Ok(encode_with_body(&header, redirect.name.as_bytes()))
}

/// Returns `None` if the body is no name.
pub(super) fn decode(step: RedirectStep, volume: VolumeId, body: &[u8]) -> Option<Command<'_>> {
    let name = std::str::from_utf8(body).ok().filter(|name| is_name(name))?;
    Some(Command::Redirect { step, name, volume })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::decode_all;

    const GOLDEN: &str = include_str!("../../tests/golden/redirect_commands.txt");
    const VOLUME: VolumeId = VolumeId(0x2_0000_0007);

    #[test]
    fn the_commands_keep_their_bytes() {
        let redirect = Redirect::new("db", VOLUME);
        for (step, title) in [
            (RedirectStep::Set, "set_redirect"),
            (RedirectStep::Remove, "remove_redirect"),
            (RedirectStep::Confirm, "confirm_clone"),
            (RedirectStep::Discard, "discard_clone"),
        ] {
            let entry = encode_redirect_step(step, &redirect).unwrap();
            assert_eq!(entry[..], crate::golden::bytes(GOLDEN, title));
            let parsed = decode_all(&entry).next().unwrap().unwrap().parse(&entry);
            assert_eq!(parsed, Some(Command::Redirect { step, name: "db", volume: VOLUME }));
        }
    }

    #[test]
    fn invalid_names_are_refused() {
        for name in ["", &"x".repeat(VOLUME_NAME_BYTES_MAX + 1)] {
            let redirect = Redirect::new(name, VOLUME);
            let encoded = encode_redirect_step(RedirectStep::Set, &redirect);
            assert_eq!(encoded, Err(CommandError::BadName));
            assert_eq!(decode(RedirectStep::Set, VOLUME, name.as_bytes()), None);
        }
        assert_eq!(decode(RedirectStep::Set, VOLUME, b"\xff"), None);
    }
}
