//! Locks by name.

use std::collections::BTreeSet;

use parking_lot::{Condvar, Mutex};

/// The names for which a call is running.
#[derive(Debug, Default)]
pub struct Busy {
    names: Mutex<BTreeSet<String>>,
    released: Condvar,
}

/// Keeps a name locked.
#[derive(Debug)]
#[must_use]
pub struct Guard<'a> {
    busy: &'a Busy,
    name: String,
}

impl Busy {
    /// `None` if the name is locked.
    pub fn try_lock(&self, name: &str) -> Option<Guard<'_>> {
        let is_free = self.names.lock().insert(name.to_owned());
        is_free.then(|| Guard { busy: self, name: name.to_owned() })
    }

    /// Waits until the name is free.
    pub fn lock(&self, name: &str) -> Guard<'_> {
        self.released.wait_while(&mut self.names.lock(), |names| !names.insert(name.to_owned()));
        Guard { busy: self, name: name.to_owned() }
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.busy.names.lock().remove(&self.name);
        self.busy.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_one_holder() {
        let busy = Busy::default();
        let first = busy.lock("a");
        assert!(busy.try_lock("a").is_none());
        assert!(busy.try_lock("a").is_none(), "a refusal releases nothing");
        assert!(busy.try_lock("b").is_some());
        std::thread::scope(|scope| {
            scope.spawn(|| drop(busy.lock("a")));
            drop(first);
        });
        assert!(busy.try_lock("a").is_some());
    }
}
