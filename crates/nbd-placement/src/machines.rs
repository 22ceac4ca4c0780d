//! What counts for each machine, and not for each of its disks: silence and copies.

use nbd_planted::{Fault, is_planted};

use crate::obstacle::Obstacle;
use crate::view::View;

/// The nodes of a machine share its link, and so its limits on copies.
#[derive(Default)]
pub(crate) struct Machine {
    pub receives: usize,
    pub sends: usize,
    /// An urgent move waits for the machine, so balancing must not occupy it.
    pub is_wanted: bool,
}

impl View<'_> {
    pub(crate) fn machine(&self, node: usize) -> &Machine {
        &self.machines[self.nodes[node].machine]
    }

    pub(crate) fn machine_mut(&mut self, node: usize) -> &mut Machine {
        &mut self.machines[self.nodes[node].machine]
    }

    /// The machine that a copy to `target` occupies. A failed disk must not block its neighbours,
    /// which may have to take its replicas.
    pub(crate) fn receiver(&self, target: usize) -> Option<usize> {
        let node = &self.nodes[target];
        (node.silent_for.is_none() && !node.is_disk_hung).then_some(node.machine)
    }

    pub(crate) fn count_copy(&mut self, sender: usize, target: usize) {
        self.machine_mut(sender).sends += 1;
        if let Some(machine) = self.receiver(target) {
            self.machines[machine].receives += 1;
        }
    }

    /// `Some` if more than a third of the machines are silent. Each counts by the share of its
    /// nodes that are.
    pub(crate) fn outage(&self) -> Option<Obstacle> {
        let mut counts = vec![(0u32, 0u32); self.nodes.len()];
        for (index, node) in self.nodes[..self.map.nodes.len()].iter().enumerate() {
            let has_replica =
                || self.map.has_replica_on(node.name) || is_planted(Fault::ReplacedNodeCounted);
            // A node that was replaced or given up is no sign of a present outage.
            if node.silent_for.is_none() || !node.is_leaving && has_replica() {
                let unit = if is_planted(Fault::BrakeCountsDisks) { index } else { node.machine };
                counts[unit].0 += u32::from(node.silent_for.is_some());
                counts[unit].1 += 1;
            }
        }
        counts.retain(|(_, nodes)| *nodes > 0);
        let shares = counts.iter().map(|&(silent, nodes)| f64::from(silent) / f64::from(nodes));
        // Rounding must not turn exactly a third into more.
        let is_wide = shares.sum::<f64>() * 3.0 > counts.len() as f64 + 1e-9;
        (is_wide && !is_planted(Fault::RepairStorm)).then(|| Obstacle::ManySilent {
            silent: counts.iter().map(|(silent, _)| *silent as usize).sum(),
            nodes: counts.iter().map(|(_, nodes)| *nodes as usize).sum(),
        })
    }
}
