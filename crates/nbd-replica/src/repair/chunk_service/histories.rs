//! The wire form of chunk histories. A history has hundreds of versions at most, and may span
//! several messages.
//!
//! ```text
//!   message 1, continues      message 2
//!   | A current | B until 5 | B until 9 | B current | C until 7 |
//! ```
//!
//! A history ends at the next chunk, or with a message that does not continue. The receiver hands
//! out only histories that have ended, because the store takes each one for complete.

use nbd_model::LogIndex;
use nbd_rpc::error::CallRefusal;
use nbd_rpc::v1;
use nbd_store::{ChunkHistory, PreservedImage};

use super::MESSAGE_CHUNKS_MAX;
use super::convert::{image_from_wire, image_to_wire};

/// Splits histories into messages, and returns at least one. With `continues`, more messages follow
/// for the same requested chunks.
pub(super) fn to_messages(
    histories: Vec<ChunkHistory>,
    applied: LogIndex,
    last_flatten: LogIndex,
    continues: bool,
) -> Vec<v1::FetchReply> {
    let mut images = histories.into_iter().flat_map(history_to_wire).peekable();
    let mut messages = Vec::new();
    loop {
        let chunks = images.by_ref().take(MESSAGE_CHUNKS_MAX).collect();
        let has_more = images.peek().is_some();
        messages.push(v1::FetchReply {
            chunks,
            continues: continues || has_more,
            applied: applied.0,
            last_flatten: last_flatten.0,
        });
        if !has_more {
            return messages;
        }
    }
}

fn history_to_wire(history: ChunkHistory) -> impl Iterator<Item = v1::ChunkImage> {
    let preserved = history.preserved.into_iter().map(|PreservedImage { until, image }| {
        v1::ChunkImage { until: until.0, ..image_to_wire(image) }
    });
    preserved.chain(history.current.map(image_to_wire))
}

/// Reassembles histories from their messages. Holds at most one, of a bounded length.
#[derive(Debug, Default)]
pub(crate) struct ArrivingHistories {
    unfinished: Option<ChunkHistory>,
}

impl ArrivingHistories {
    /// Verifies the next message, and returns the histories that it finishes.
    pub(crate) fn take(
        &mut self,
        message: v1::FetchReply,
    ) -> Result<Vec<ChunkHistory>, CallRefusal> {
        // Empty messages could keep the stream open forever.
        if message.chunks.len() > MESSAGE_CHUNKS_MAX
            || message.continues && message.chunks.is_empty()
        {
            return Err(CallRefusal::Malformed("a message has too many chunks, or too few"));
        }
        let mut finished = Vec::new();
        for image in message.chunks {
            let (until, image) = (LogIndex(image.until), image_from_wire(image)?);
            let key = (image.volume, image.chunk);
            finished.extend(self.unfinished.take_if(|history| history.key() != key));
            let history = self.unfinished.get_or_insert_with(|| ChunkHistory::empty(key));
            if history.current.is_some() {
                return Err(CallRefusal::Malformed("a version follows the current one"));
            }
            if until == LogIndex::ZERO {
                history.current = Some(image);
                continue;
            }
            if history.preserved.len() == ChunkHistory::VERSIONS_MAX {
                return Err(CallRefusal::Malformed("a chunk has too many versions"));
            }
            if until <= history.newest_index().max(image.last_index) {
                return Err(CallRefusal::Malformed("the versions of a chunk are out of order"));
            }
            history.preserved.push(PreservedImage { until, image });
        }
        finished.extend(self.unfinished.take_if(|_| !message.continues));
        Ok(finished)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use nbd_model::{ChunkIndex, VolumeId};
    use nbd_store::ChunkImage;

    use super::*;

    /// A history of allocated zeroes, with or without a current version.
    fn history(chunk: u64, versions: u64, has_current: bool) -> ChunkHistory {
        let (volume, chunk) = (VolumeId(1), ChunkIndex(chunk));
        let image = |n: u64| ChunkImage {
            volume,
            chunk,
            last_index: LogIndex(2 * n + 1),
            present: 0,
            zero: 1,
            damaged: 0,
            crcs: Default::default(),
            data: Bytes::new(),
        };
        let version = |n| PreservedImage { until: LogIndex(2 * n + 2), image: image(n) };
        let preserved = (0..versions).map(version).collect();
        ChunkHistory { volume, chunk, current: has_current.then(|| image(versions)), preserved }
    }

    fn received(messages: &[v1::FetchReply]) -> Result<Vec<ChunkHistory>, CallRefusal> {
        let (mut arriving, mut all) = (ArrivingHistories::default(), Vec::new());
        for message in messages {
            all.extend(arriving.take(message.clone())?);
        }
        Ok(all)
    }

    #[test]
    fn a_history_arrives_whole_or_not_at_all() {
        let sent = vec![history(0, 0, true), history(1, 256, true), history(2, 30, false)];
        let messages = to_messages(sent.clone(), LogIndex(9), LogIndex::ZERO, false);
        assert_eq!(messages.iter().filter(|message| !message.continues).count(), 1);
        for count in 0..messages.len() {
            assert!(sent.starts_with(&received(&messages[..count]).unwrap()), "{count} messages");
        }
        assert_eq!(received(&messages).unwrap(), sent);
    }

    // Goal: the previous release counts one message for each 16 chunks, and knows no other fields.
    #[test]
    fn chunks_without_versions_take_one_message() {
        for count in [0, 16] {
            let sent = (0..count).map(|chunk| history(chunk, 0, true)).collect();
            let [message] = &to_messages(sent, LogIndex(9), LogIndex::ZERO, false)[..] else {
                panic!("{count}")
            };
            assert!(!message.continues && message.chunks.iter().all(|image| image.until == 0));
        }
    }

    #[test]
    fn malformed_histories_are_refused() {
        let refusal = |versions, change: fn(&mut v1::FetchReply)| {
            let mut messages =
                to_messages(vec![history(0, versions, true)], LogIndex(9), LogIndex::ZERO, false);
            change(&mut messages[0]);
            received(&messages).unwrap_err().to_string()
        };
        let too_many = ChunkHistory::VERSIONS_MAX as u64 + 1;
        assert!(refusal(too_many, |_| ()).contains("too many versions"));
        assert!(refusal(2, |it| it.chunks.swap(0, 1)).contains("out of order"));
        assert!(refusal(2, |it| it.chunks[0].until = 1).contains("out of order"));
        assert!(refusal(2, |it| it.chunks.swap(1, 2)).contains("follows the current one"));
        assert!(refusal(20, |it| it.chunks.clear()).contains("too few"));
        assert!(refusal(20, |it| it.chunks.push(it.chunks[0].clone())).contains("too many chunks"));
    }
}
