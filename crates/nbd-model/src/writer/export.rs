//! The export names of writers with an ID, and the answers that clients recognise.
//!
//! Programs of different releases compare these texts, so none of them may change.

use super::WriterId;

/// Starts the refusal of a writer that a single writer keeps out.
pub const SINGLE_WRITER_START: &str = "another client is the only writer of this volume: ";

/// The refusal of a writer from which a later one has taken the volume.
pub const TAKEN_OVER: &str = "this writer has lost its right to write, because another host has \
    taken over the volume: detach it";

/// The refusal of a writer that resumes after a fence, a rollback or another writer.
pub const RIGHT_LOST: &str = "this writer has lost its right to write, and its cached data may be \
    stale: detach the device, and attach it again";

/// The refusal of an incoming writer whose predecessor is not migratable.
pub const NO_FOLLOWERS: &str = "the writer of this volume lets no other host follow it: attach \
    that writer with --migratable";

/// Follows the name of a writer that holds the volume without a connection.
const IS_SILENT: &str = " does not answer, but may return; ";

/// Why a server has refused a writer. NBD can carry this only as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriterRefusal<'a> {
    /// A single writer keeps this one out.
    OtherWriter {
        /// The other writer, if it has no connection.
        silent: Option<&'a str>,
    },
    /// See [`TAKEN_OVER`].
    TakenOver,
    /// See [`RIGHT_LOST`].
    RightLost,
    /// See [`NO_FOLLOWERS`].
    NoFollowers,
}

impl<'a> WriterRefusal<'a> {
    /// Recognizes the message of `NBD_REP_ERR_POLICY`.
    #[must_use]
    pub fn of(message: &'a str) -> Option<Self> {
        match message {
            TAKEN_OVER => Some(Self::TakenOver),
            RIGHT_LOST => Some(Self::RightLost),
            NO_FOLLOWERS => Some(Self::NoFollowers),
            _ => {
                let rest = message.strip_prefix(SINGLE_WRITER_START)?;
                Some(Self::OtherWriter { silent: rest.rsplit_once(IS_SILENT).map(|it| it.0) })
            }
        }
    }
}

/// The refusal of a writer that `holder` keeps out, although that has no connection.
#[must_use]
pub fn held_by(holder: &str) -> String {
    format!(
        "{SINGLE_WRITER_START}{holder}{IS_SILENT}attach VOLUME@ro, or end its right with `nbdctl \
         volume fence VOLUME`"
    )
}

/// What follows the writer ID in an export name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriterMode {
    /// The only writer.
    Plain,
    /// The client has cached data from an earlier connection, so its entry must still exist.
    Resume,
    /// Like `Plain`, and incoming writers may follow.
    Migratable,
    /// Waits behind migratable writers, and takes the volume with its first mutation.
    Incoming,
    /// Attaches nothing. The export's description is the writer's [`Place`].
    Place,
}

impl WriterMode {
    /// Whether the writer asks for an entry that permits followers.
    #[must_use]
    pub const fn migrates(self) -> bool {
        matches!(self, Self::Migratable | Self::Incoming)
    }

    /// The text after the writer ID.
    #[must_use]
    pub const fn suffix(self) -> &'static str {
        match self {
            Self::Plain => "",
            Self::Resume => ",resume",
            Self::Migratable => ",migratable",
            Self::Incoming => ",incoming",
            Self::Place => ",place",
        }
    }

    /// The whole export name.
    #[must_use]
    pub fn export(self, volume: &str, writer: WriterId) -> String {
        format!("{volume}@single:{writer}{}", self.suffix())
    }

    /// Takes the suffix off the end of `text`.
    #[must_use]
    pub fn split(text: &str) -> (&str, Self) {
        [Self::Resume, Self::Migratable, Self::Incoming, Self::Place]
            .into_iter()
            .find_map(|mode| Some((text.strip_suffix(mode.suffix())?, mode)))
            .unwrap_or((text, Self::Plain))
    }
}

/// Where a writer stands among the writers of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// Its entry is the last held one.
    Last,
    /// Its entry is held, and so is a later one.
    Followed,
    /// Its entry is not held, but it can resume.
    Released,
    /// A later writer has taken the volume.
    TakenOver,
    /// The volume does not know the writer.
    None,
}

impl Place {
    /// The description of an export with [`WriterMode::Place`].
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Last => "last",
            Self::Followed => "followed",
            Self::Released => "released",
            Self::TakenOver => "taken-over",
            Self::None => "none",
        }
    }
}
