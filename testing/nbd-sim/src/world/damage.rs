//! Damaged blocks: their repair, and the blocks of which no good copy remains.

use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, to_usize};
use nbd_model::{ChunkIndex, ShardId, VolumeId};
use nbd_store::{ChunkHistory, ChunkKey, DamagedBlock, DamagedChunk, ReadError, ShardReader};

use super::World;
use crate::content;
use crate::failure::FailureKind;
use crate::history::{SECTOR_BYTES, Value};
use crate::profile::FaultKind;

impl World {
    /// Replaces damaged chunks with good copies from reachable peers.
    pub(super) fn repair(&mut self, n: usize, damaged: &[DamagedChunk]) {
        for chunk in damaged {
            self.check_damage_is_expected(n, chunk);
            let shard = chunk.volume.creator();
            self.repair_chunk(n, shard, chunk.volume, chunk.chunk);
        }
    }

    /// Reads all versions of a chunk at the source of a resync, after a repair if they need one.
    pub(super) fn read_repaired(
        &mut self,
        n: usize,
        reader: &ShardReader,
        key: ChunkKey,
    ) -> Option<ChunkHistory> {
        match reader.stored().read_for_resync(key) {
            Ok(history) if !history.is_damaged() => return Some(history),
            _ => self.check_damage_is_expected(n, &key),
        }
        for id in
            [key.0].into_iter().chain(reader.stored().snapshots_reading(key).unwrap_or_default())
        {
            self.repair_chunk(n, reader.shard(), id, key.1);
        }
        let history = reader.stored().read_for_resync(key).ok()?;
        if history.is_damaged() {
            self.count("chunks copied with damaged blocks");
            self.copied_damaged.insert(key);
        }
        Some(history)
    }

    /// Fails the run unless bit flips are enabled, because no other fault may damage data.
    pub(super) fn check_damage_is_expected(&mut self, n: usize, what: &dyn std::fmt::Debug) {
        // A node keeps running until it notices a power loss, and all its reads fail meanwhile.
        let has_power = !self.nodes[n].disk.crashed();
        if has_power && !self.profile.faults.contains_key(&FaultKind::BitFlip) {
            let reason = format!("data is damaged although no bit was flipped: {what:?}");
            self.fail(FailureKind::Unreadable { node: n, reason });
        }
    }

    /// Reads from a replica. Takes blocks that may be lost from the reference model, because the
    /// simulated clients know no I/O errors. Any other damaged block is an error.
    pub(super) fn read_or_fill_lost(
        &self,
        reader: &ShardReader,
        volume: VolumeId,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), ReadError> {
        let end = offset + buffer.len() as u64;
        let damaged = reader.resolve(volume, offset, end - offset)?.read_undamaged(buffer)?;
        for DamagedBlock { block, place, crc } in damaged {
            let key = (volume, ChunkIndex(block / BLOCKS_PER_CHUNK as u64));
            if !self.may_be_lost(key) {
                return Err(ReadError::Corrupt { volume, block, place, crc });
            }
            let bytes = offset.max(block * BLOCK_BYTES)..end.min((block + 1) * BLOCK_BYTES);
            let values = self.ledger.content(volume, reader.applied());
            let values = values.ok_or(ReadError::UnknownVolume)?;
            for sector in bytes.start / SECTOR_BYTES..bytes.end / SECTOR_BYTES {
                let out = &mut buffer[to_usize(sector * SECTOR_BYTES - offset)..];
                let out = &mut out[..to_usize(SECTOR_BYTES)];
                match values[to_usize(sector)] {
                    Value::ZERO => out.fill(0),
                    value => content::fill(out, value, self.ledger.origin(volume), sector),
                }
            }
        }
        Ok(())
    }

    /// Whether faults beyond the promises may have destroyed all copies of a block in this chunk.
    fn may_be_lost(&self, (volume, chunk): ChunkKey) -> bool {
        // Snapshots and clones read chunks that are stored under other ids.
        let may_share = |of: VolumeId| {
            of == volume || self.profile.snapshots.is_some() && of.creator() == volume.creator()
        };
        self.profile.flips_everywhere
            || self.copied_damaged.iter().any(|(of, at)| *at == chunk && may_share(*of))
    }

    pub(super) fn repair_block(&mut self, n: usize, shard: ShardId, volume: VolumeId, block: u64) {
        let chunk = ChunkIndex(block / BLOCKS_PER_CHUNK as u64);
        if let Some(Ok(owner)) =
            self.reader(n, shard).map(|reader| reader.stored().owner_of((volume, chunk)))
        {
            self.repair_chunk(n, shard, owner, chunk);
        }
    }

    pub(super) fn repair_chunk(
        &mut self,
        n: usize,
        shard: ShardId,
        volume: VolumeId,
        chunk: ChunkIndex,
    ) {
        for peer in (0..self.nodes.len()).filter(|peer| *peer != n) {
            if self.network.round_trip(n, peer).is_none() {
                continue;
            }
            let running = self.nodes[peer].running.as_ref();
            let Some(group) = running.and_then(|r| r.groups.get(&shard)) else { continue };
            let Ok(Some(image)) = group.reader.stored().read_chunk(volume, chunk) else { continue };
            let Some(running) = &mut self.nodes[n].running else { return };
            match running.checkpointer.replace_chunk(shard, &image) {
                Ok(true) => {
                    self.count("chunks repaired");
                    return;
                }
                Ok(false) => {}
                Err(error) => {
                    self.on_receive_error(n, &error);
                    return;
                }
            }
        }
    }
}
