//! Finds commands that only a later release understands, before any part of their entry is applied.
//!
//! Newer replicas apply such a command. A replica that rejected it would silently differ from them,
//! so the replica stops instead.

use nbd_model::{
    Command, CommandError, CommandKind, DecodedCommand, FormatLevel, LogIndex, ShardId, decode_all,
};
use nbd_planted::{Fault, is_planted};

use super::state::ShardState;

/// A committed entry that this program must not apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "entry {index} of shard {shard} needs a newer release ({command}); the shard has format level \
     {level}, and this program supports levels up to {level_max}: install a newer release"
)]
pub struct UnknownEntry {
    /// The affected shard.
    pub shard: ShardId,
    /// The index of the entry.
    pub index: LogIndex,
    /// What this program does not understand.
    pub command: UnknownCommand,
    /// The shard's format level before the entry.
    pub level: FormatLevel,
    /// The highest level that this program supports.
    pub level_max: FormatLevel,
}

/// Why a command needs a later release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnknownCommand {
    /// The header has an unknown kind, flag or field.
    #[error(transparent)]
    Header(CommandError),
    /// The command raises the shard to a level that this program does not support.
    #[error("a raise to format level {0}")]
    Level(FormatLevel),
}

/// Checks all commands of the entry at `index`.
pub(super) fn check(state: &ShardState, index: LogIndex, data: &[u8]) -> Result<(), UnknownEntry> {
    let unknown = decode_all(data).find_map(|decoded| match decoded {
        Ok(DecodedCommand { header, .. }) if !header.is_allowed_at(state.level_max) => {
            Some(UnknownCommand::Header(CommandError::UnknownKind(header.kind as u8)))
        }
        Ok(command) => unsupported_level(state, &command, data).map(UnknownCommand::Level),
        Err(error) => error.is_unknown().then_some(UnknownCommand::Header(error)),
    });
    match unknown {
        Some(command) if !is_planted(Fault::UnknownRejected) => {
            let (shard, level_max) = (state.shard, state.level_max);
            let level = state.metadata.members.level;
            Err(UnknownEntry { shard, index, command, level, level_max })
        }
        _ => Ok(()),
    }
}

/// Returns the level of a raise that this program cannot follow. A raise that omits a member has no
/// effect in any release, so such a raise does not count.
fn unsupported_level(
    state: &ShardState,
    command: &DecodedCommand,
    data: &[u8],
) -> Option<FormatLevel> {
    if command.header.kind != CommandKind::SetFormatLevel {
        return None;
    }
    let Command::SetFormatLevel { level, prepared } = command.parse(data)? else { return None };
    (level > state.level_max && state.metadata.members.are_prepared(&prepared)).then_some(level)
}
