//! Pins keep the checkpointer from overwriting data that a read still uses.
//!
//! Each read plan holds the pin that was current when the plan was resolved. The checkpointer
//! replaces the current pin, and waits until the old one is dropped. All remaining readers then use
//! the current block maps. The checkpointer may therefore overwrite any location that these maps no
//! longer contain.

use std::sync::{Arc, Weak};

use parking_lot::{Condvar, Mutex};

/// Wakes the checkpointer when a pin is dropped.
#[derive(Debug, Default)]
pub(crate) struct PinGate {
    lock: Mutex<()>,
    released: Condvar,
}

/// A reader holds a pin while it uses locations from the block maps.
#[derive(Debug)]
pub(crate) struct Pin {
    gate: Arc<PinGate>,
}

/// A pin that is no longer handed out.
#[derive(Debug)]
pub(crate) struct RetiredPin(Weak<Pin>);

impl Pin {
    pub(crate) fn new(gate: &Arc<PinGate>) -> Arc<Self> {
        Arc::new(Self { gate: Arc::clone(gate) })
    }

    /// Replaces `current` with a new pin.
    pub(crate) fn replace(current: &mut Arc<Self>) -> RetiredPin {
        let new = Self::new(&current.gate);
        RetiredPin(Arc::downgrade(&std::mem::replace(current, new)))
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        // The lock prevents a lost wake-up between the waiter's check and its wait.
        drop(self.gate.lock.lock());
        self.gate.released.notify_all();
    }
}

impl PinGate {
    /// Blocks until all holders have dropped `pins`.
    pub(crate) fn wait(&self, pins: impl IntoIterator<Item = RetiredPin>) {
        let mut guard = self.lock.lock();
        for pin in pins {
            while pin.0.strong_count() > 0 {
                self.released.wait(&mut guard);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_for_every_holder() {
        let gate = Arc::new(PinGate::default());
        let mut current = Pin::new(&gate);
        let held = [Arc::clone(&current), Arc::clone(&current)];
        let retired = Pin::replace(&mut current);
        let reader = std::thread::spawn(move || {
            for pin in held {
                std::thread::sleep(std::time::Duration::from_millis(20));
                drop(pin);
            }
        });
        gate.wait([retired]);
        assert_eq!(Arc::strong_count(&current), 1);
        reader.join().unwrap();
    }
}
