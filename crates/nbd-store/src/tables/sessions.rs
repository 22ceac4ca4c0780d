//! The open sessions of a shard, by id and by volume.

use std::collections::{BTreeMap, BTreeSet};

use nbd_model::limits::SESSIONS_MAX;
use nbd_model::{SessionId, VolumeId};

use super::session::Session;

/// The new state of each changed session, or `None` if the session was closed.
pub(crate) type SessionChanges = BTreeMap<SessionId, Option<Session>>;

#[derive(Debug)]
struct SessionRow {
    session: Session,
    /// Whether the session is in `Sessions::changed`.
    is_changed: bool,
}

/// The session table. Both indexes contain the same sessions.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    by_id: BTreeMap<SessionId, SessionRow>,
    by_volume: BTreeSet<(VolumeId, SessionId)>,
    /// The sessions that changed since the last freeze.
    changed: Vec<SessionId>,
}

impl Sessions {
    pub(crate) fn get(&self, id: SessionId) -> Option<&Session> {
        self.by_id.get(&id).map(|open| &open.session)
    }

    /// Returns the session and marks it as changed. The caller must not change its volume.
    pub(crate) fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        let open = self.by_id.get_mut(&id)?;
        if !open.is_changed {
            open.is_changed = true;
            self.changed.push(id);
        }
        Some(&mut open.session)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.len() >= SESSIONS_MAX
    }

    /// All sessions, by id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        self.by_id.iter().map(|(id, open)| (*id, &open.session))
    }

    /// The sessions with ids above `after`, in order.
    pub(crate) fn after(&self, after: SessionId) -> impl Iterator<Item = (SessionId, &Session)> {
        let ids = self.by_id.range((std::ops::Bound::Excluded(after), std::ops::Bound::Unbounded));
        ids.map(|(id, open)| (*id, &open.session))
    }

    /// The session ids of `volume` that are above `after`, in order.
    pub(crate) fn of_volume(
        &self,
        volume: VolumeId,
        after: SessionId,
    ) -> impl Iterator<Item = SessionId> {
        let first = (std::ops::Bound::Excluded((volume, after)), std::ops::Bound::Unbounded);
        let all = self.by_volume.range(first).take_while(move |(of, _)| *of == volume);
        all.map(|(_, id)| *id)
    }

    /// Adds a checkpointed session. Returns `false` if the id is a duplicate.
    #[must_use]
    pub(crate) fn load(&mut self, id: SessionId, session: Session) -> bool {
        self.by_volume.insert((session.volume, id));
        self.by_id.insert(id, SessionRow { session, is_changed: false }).is_none()
    }

    /// Opens a session whose id is new.
    pub(crate) fn insert(&mut self, id: SessionId, session: Session) {
        assert!(self.load(id, session), "a session is opened once");
        // `get_mut` marks the session as changed.
        self.get_mut(id);
    }

    /// Closes a session. Returns whether it was open.
    pub(crate) fn remove(&mut self, id: SessionId) -> bool {
        let Some(SessionRow { session, is_changed }) = self.by_id.remove(&id) else { return false };
        self.by_volume.remove(&(session.volume, id));
        if !is_changed {
            self.changed.push(id);
        }
        true
    }

    /// Closes the sessions that `ends` selects, and returns their number.
    pub(crate) fn remove_if(&mut self, ends: impl Fn(&Session) -> bool) -> usize {
        let ended: Vec<SessionId> =
            self.iter().filter(|(_, session)| ends(session)).map(|(id, _)| id).collect();
        ended.iter().for_each(|id| _ = self.remove(*id));
        ended.len()
    }

    /// Closes all sessions of `volume`, and returns their number.
    pub(crate) fn remove_of(&mut self, volume: VolumeId) -> usize {
        let ended: Vec<SessionId> = self.of_volume(volume, SessionId::NONE).collect();
        ended.iter().for_each(|id| _ = self.remove(*id));
        ended.len()
    }

    /// Returns the changes since the last call.
    pub(crate) fn take_changes(&mut self) -> SessionChanges {
        let mut changes = SessionChanges::new();
        for id in std::mem::take(&mut self.changed) {
            let open = self.by_id.get_mut(&id).map(|open| {
                open.is_changed = false;
                open.session.clone()
            });
            changes.insert(id, open);
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::{Epoch, Owner};

    use super::*;

    fn session(volume: u64) -> Session {
        Session::new(Epoch(1), VolumeId(volume), Owner::default())
    }

    #[test]
    fn a_change_is_reported_once() {
        let mut sessions = Sessions::default();
        let id = SessionId;
        assert!(sessions.load(id(1), session(1)) && sessions.load(id(2), session(2)));
        assert!(sessions.take_changes().is_empty());
        sessions.get_mut(id(1)).unwrap().epoch = Epoch(2);
        sessions.get_mut(id(1)).unwrap().epoch = Epoch(3);
        sessions.insert(id(3), session(2));
        assert!(sessions.remove(id(2)) && !sessions.remove(id(2)));
        // Reopen the closed session.
        sessions.insert(id(2), session(1));
        let changes = sessions.take_changes();
        let epochs: Vec<_> =
            changes.iter().map(|(id, of)| (id.0, of.as_ref().unwrap().epoch.0)).collect();
        assert_eq!(epochs, [(1, 3), (2, 1), (3, 1)]);
        assert_eq!(changes[&id(2)].as_ref().unwrap().volume, VolumeId(1));
        assert!(sessions.take_changes().is_empty());
        assert_eq!(sessions.remove_of(VolumeId(1)), 2);
        assert_eq!(sessions.take_changes(), [(id(1), None), (id(2), None)].into());
        assert_eq!(sessions.of_volume(VolumeId(2), SessionId::NONE).collect::<Vec<_>>(), [id(3)]);
    }
}
