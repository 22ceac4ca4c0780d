//! Which clients may continue at another server. Their requests are repeated there, and they keep
//! their caches. So nobody else may have changed the volume in a way that they do not expect.

use nbd_model::{WriterId, WriterMode};
use nbd_planted::{Fault, is_planted};
use nbd_proto::constants::TransmissionFlags;
use nbd_proto::{ExportName, RemoteExport};

/// How a client attaches again.
#[derive(Debug)]
pub(crate) struct Resume {
    pub(crate) export: ExportName,
    /// The size that the client knows.
    size: u64,
    volume: Option<ExportName>,
    /// For a reader, the description that names its branch or snapshot. A writer needs none,
    /// because the log refuses it after a rollback.
    content: Option<String>,
}

impl Resume {
    /// `None` unless the client may resume. It has `asked` for an export, and its first attach had
    /// the result `attached`.
    pub(crate) fn of(asked: &ExportName, attached: &RemoteExport) -> Option<Self> {
        let resume = |export, content| {
            Some(Self { export, size: attached.size, volume: attached.name.clone(), content })
        };
        let description = attached.description.clone().filter(|text| !text.is_empty());
        if let Some((volume, id)) = writer_of(asked).filter(|_| has_suffix(asked, attached)) {
            let export = WriterMode::Resume.export(volume, id).parse().ok()?;
            resume(if is_planted(Fault::AttachesAfterFence) { asked.clone() } else { export }, None)
        } else if let Some(export) = with_branch(asked, attached) {
            resume(export, Some(description?))
        } else if is_snapshot(attached) {
            resume(asked.clone(), description)
        } else if is_planted(Fault::SharedWriterResent) {
            resume(asked.clone(), None)
        } else {
            None
        }
    }

    /// Whether the export of a new connection continues the one that the client knows.
    pub(crate) fn accepts(&self, export: &RemoteExport) -> bool {
        export.size >= self.size
            && export.name == self.volume
            && (self.content.is_none() || export.description == self.content)
    }
}

/// The volume and the ID, if the name has the form of a writer with an ID.
pub(crate) fn writer_of(export: &ExportName) -> Option<(&str, WriterId)> {
    let (volume, rest) = export.as_str().rsplit_once("@single:")?;
    Some((volume, WriterMode::split(rest).0.parse().ok()?))
}

/// For a reader, the name under which the server also reports the volume's branch.
pub(crate) fn with_branch(asked: &ExportName, described: &RemoteExport) -> Option<ExportName> {
    let (volume, suffix) = asked.as_str().rsplit_once('@')?;
    let is_reader = matches!(suffix, "ro" | "ro,branch") && has_suffix(asked, described);
    format!("{volume}@ro,branch").parse().ok().filter(|_| is_reader)
}

/// A volume from before the suffixes can have such a name, and its clients are shared writers.
fn has_suffix(asked: &ExportName, export: &RemoteExport) -> bool {
    export.name.as_ref().is_some_and(|name| name != asked)
}

fn is_snapshot(export: &RemoteExport) -> bool {
    let id = export.description.as_ref().and_then(|text| text.strip_prefix("snapshot "));
    export.flags.contains(TransmissionFlags::READ_ONLY)
        && export.name.as_ref().is_some_and(|name| name.as_str().contains('@'))
        && id.is_some_and(|id| id.parse::<u64>().is_ok())
}
