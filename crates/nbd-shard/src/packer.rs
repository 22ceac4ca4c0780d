//! Packs small commands into log entries.

use bytes::{Bytes, BytesMut};
use nbd_consensus::Timestamp;
use nbd_model::command::needs_own_entry;

use crate::limits::ENTRY_PACK_BYTES_MAX;

/// The commands of one log entry, and the recipient of each command's reply.
#[derive(Debug)]
pub(crate) struct PackedEntry<R> {
    pub(crate) data: Bytes,
    pub(crate) replies: Vec<R>,
    pub(crate) since: Timestamp,
}

/// Packs commands into entries, preserving their order.
#[derive(Debug)]
pub(crate) struct Packer<R> {
    since: Timestamp,
    done: Vec<PackedEntry<R>>,
    commands: Vec<Bytes>,
    replies: Vec<R>,
    bytes: usize,
}

impl<R> Packer<R> {
    pub(crate) const fn new(since: Timestamp) -> Self {
        Self { since, done: Vec::new(), commands: Vec::new(), replies: Vec::new(), bytes: 0 }
    }

    pub(crate) fn add(&mut self, command: Bytes, reply: R) {
        let is_alone = needs_own_entry(&command);
        if is_alone || self.bytes + command.len() > ENTRY_PACK_BYTES_MAX {
            self.seal();
        }
        self.bytes += command.len();
        self.commands.push(command);
        self.replies.push(reply);
        if is_alone {
            self.seal();
        }
    }

    fn seal(&mut self) {
        if self.commands.is_empty() {
            return;
        }
        let data = if self.commands.len() == 1 {
            self.commands.remove(0)
        } else {
            let mut data = BytesMut::with_capacity(self.bytes);
            for command in self.commands.drain(..) {
                data.extend_from_slice(&command);
            }
            data.freeze()
        };
        self.bytes = 0;
        let replies = std::mem::take(&mut self.replies);
        self.done.push(PackedEntry { data, replies, since: self.since });
    }

    pub(crate) fn finish(mut self) -> Vec<PackedEntry<R>> {
        self.seal();
        self.done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_commands_share_an_entry_and_large_ones_go_alone_in_order() {
        let mut packer = Packer::new(Timestamp(0));
        for len in [10, 20, ENTRY_PACK_BYTES_MAX + 1, 30] {
            packer.add(Bytes::from(vec![0; len]), len);
        }
        let packed = packer.finish();
        let lens: Vec<_> = packed.iter().map(|p| (p.data.len(), p.replies.clone())).collect();
        let large = ENTRY_PACK_BYTES_MAX + 1;
        assert_eq!(lens, [(30, vec![10, 20]), (large, vec![large]), (30, vec![30])]);
    }

    #[test]
    fn a_raise_of_the_format_level_has_its_own_entry() {
        let raise = nbd_model::encode_set_format_level(nbd_model::FormatLevel::TRIAL, &[]);
        let other = || nbd_model::encode_add_counter(1);
        let mut packer = Packer::new(Timestamp(0));
        for (reply, command) in [other(), raise, other(), other()].into_iter().enumerate() {
            packer.add(command, reply);
        }
        let entries: Vec<_> = packer.finish().into_iter().map(|entry| entry.replies).collect();
        assert_eq!(entries, [vec![0], vec![1], vec![2, 3]]);
    }

    #[test]
    fn a_proposal_of_several_commands_has_its_own_entry() {
        let command = || nbd_model::encode_add_counter(1);
        let several = [command(), command()].concat().into();
        let mut packer = Packer::new(Timestamp(0));
        for (reply, command) in [command(), several, command()].into_iter().enumerate() {
            packer.add(command, reply);
        }
        let entries: Vec<_> = packer.finish().into_iter().map(|entry| entry.replies).collect();
        assert_eq!(entries, [[0], [1], [2]]);
    }
}
