//! Who may write to each volume in the reference model: one list, whose first entry is the holder.

use nbd_model::writer::WRITERS_MAX;
use nbd_model::{
    Access, Command, SessionId, VolumeId, WriteRight, WriterClaim, WriterId, WriterMode,
};

use super::{Ledger, Model};

#[derive(Debug, Clone)]
pub(super) struct Writers {
    /// Never empty. A holder that is gone leaves its session here, which later claims must name.
    entries: Vec<WriteRight>,
    /// Whether the holder permits followers.
    is_migratable: bool,
    /// The latest writers that a take-over has ended. They cannot migrate again.
    overtaken: Vec<WriterId>,
    /// How many claims of migrating writers and of first writers were admitted.
    claims: u128,
}

impl Writers {
    fn first_claim(&self) -> Option<SessionId> {
        let counted = SessionId((self.claims << 64) | u128::from(u64::MAX));
        (self.entries[0] == WriteRight::NONE).then_some(counted)
    }

    fn to_replace(&self, writer: Option<WriterId>, mode: WriterMode) -> SessionId {
        let own = self.entries.iter().find(|it| writer.is_some() && it.writer == writer);
        let claims = if mode.migrates() { self.claims } else { 0 };
        own.map_or(SessionId(self.entries[0].session.0 ^ (claims << 64)), |it| it.session)
    }
}

impl Default for Writers {
    fn default() -> Self {
        Self {
            entries: vec![WriteRight::NONE],
            is_migratable: false,
            overtaken: Vec::new(),
            claims: 0,
        }
    }
}

impl Ledger {
    /// The holder of a volume and the waiting writers, once all committed entries are applied.
    #[must_use]
    pub fn writers(&self, volume: VolumeId) -> Vec<WriteRight> {
        let shard = self.shards.get(&volume.creator());
        shard.map(|shard| shard.model.writers_of(volume)).unwrap_or_default().entries
    }

    /// What the next claim of `writer` must name, at a format level with queues.
    #[must_use]
    pub fn to_replace(
        &self,
        volume: VolumeId,
        writer: Option<WriterId>,
        mode: WriterMode,
    ) -> SessionId {
        let shard = self.shards.get(&volume.creator());
        let list = shard.map(|it| it.model.writers_of(volume)).unwrap_or_default();
        list.first_claim().unwrap_or_else(|| list.to_replace(writer, mode))
    }

    /// Whether a session has not taken its volume yet. No replica can know better.
    #[must_use]
    pub fn is_waiting(&self, volume: VolumeId, session: SessionId) -> bool {
        self.shards.get(&volume.creator()).is_some_and(|it| it.model.is_waiting(volume, session))
    }

    /// Whether a mutation has reached the log while its session waited.
    #[must_use]
    pub fn was_early(&self, session: SessionId, seq: u64) -> bool {
        self.shards.values().any(|shard| shard.model.early.contains(&(session, seq)))
    }
}

impl Model {
    pub(super) fn apply_to_writers(&mut self, command: &Command<'_>) -> Option<()> {
        match *command {
            Command::OpenWriter(claim) if claim.resumes => self.claim(&claim, WriterMode::Resume),
            Command::OpenWriter(claim) => self.claim(&claim, WriterMode::Plain),
            Command::QueueWriter { claim, is_incoming: true } => {
                self.claim(&claim, WriterMode::Incoming)
            }
            Command::QueueWriter { claim, .. } => self.claim(&claim, WriterMode::Migratable),
            Command::HoldRight { session, volume, is_held } => self.hold(volume, session, is_held),
            Command::TakeOver { session, volume } => self.take_over(volume, session),
            Command::DropWriter { session, volume } => self.drop_writer(volume, session),
            _ => unreachable!("the command does not concern writers"),
        }
    }

    fn claim(&mut self, claim: &WriterClaim, mode: WriterMode) -> Option<()> {
        let WriterClaim { session, volume, owner, writer, replaces, .. } = *claim;
        let mut list = self.writers_of(volume);
        let own = list.entries.iter().position(|it| writer.is_some() && it.writer == writer);
        let migrates = mode.migrates();
        let is_first = list.first_claim() == Some(replaces);
        let may_run = |it: &WriteRight| self.is_open(it) || self.refuses_others(it);
        let is_in_use = list.entries.iter().any(may_run);
        let is_welcome = match mode {
            _ if own.is_some() => true,
            _ if migrates && writer.is_some_and(|id| list.overtaken.contains(&id)) => false,
            WriterMode::Resume => false,
            WriterMode::Incoming => list.is_migratable || !may_run(&list.entries[0]),
            _ if claim.is_of_fence() => !self.refuses_others(&list.entries[0]),
            _ => self.admits_others(volume),
        };
        if !is_welcome
            || session == SessionId::NONE
            || self.sessions.contains_key(&session)
            || !self.volumes.contains_key(&volume)
            || self.sessions.values().any(|of| of.volume == volume && of.access == Access::Shared)
            || !is_first && replaces != list.to_replace(writer, mode)
        {
            return None;
        }
        let new = WriteRight { session, writer, is_held: true };
        list.claims += u128::from(migrates || is_first);
        match own {
            Some(place) if is_in_use || mode != WriterMode::Plain => {
                list.entries[place] = new;
                list.is_migratable |= migrates && place == 0;
            }
            None if is_in_use && mode == WriterMode::Incoming => {
                let holder = list.entries[0];
                list.entries.retain(|it| it.is_held || *it == holder);
                list.entries.push(new);
            }
            _ => {
                (list.entries, list.is_migratable) = (vec![new], migrates);
                list.overtaken.retain(|id| Some(*id) != writer);
            }
        }
        (list.entries.len() <= WRITERS_MAX).then(|| {
            self.set_writers(volume, list);
            self.admit(session, volume, owner, Access::Single(writer));
        })
    }

    fn hold(&mut self, volume: VolumeId, session: SessionId, is_held: bool) -> Option<()> {
        let (mut list, place) = self.find_writer(volume, session)?;
        let is_followed = list.entries[place + 1..].iter().any(|it| it.is_held && self.is_open(it));
        match (self.sessions.contains_key(&session), is_held) {
            (false, true) => None,
            (false, false) if is_followed => self.drop_writer(volume, session),
            _ => {
                list.entries[place].is_held = is_held;
                self.set_writers(volume, list);
                Some(())
            }
        }
    }

    fn take_over(&mut self, volume: VolumeId, session: SessionId) -> Option<()> {
        let (mut list, place) = self.find_writer(volume, session)?;
        if place == 0 || !self.sessions.contains_key(&session) {
            return None;
        }
        list.overtaken.extend(list.entries.drain(..place).filter_map(|it| it.writer));
        list.overtaken.drain(..list.overtaken.len().saturating_sub(WRITERS_MAX));
        (list.entries[0].is_held, list.is_migratable) = (true, true);
        self.set_writers(volume, list);
        Some(())
    }

    fn drop_writer(&mut self, volume: VolumeId, session: SessionId) -> Option<()> {
        let (mut list, place) = self.find_writer(volume, session)?;
        if place == 0 {
            list.entries[0] = WriteRight { session, ..WriteRight::NONE };
        } else {
            list.entries.remove(place);
        }
        self.end_session(session);
        self.set_writers(volume, list);
        Some(())
    }

    /// Ends all single writers of a volume. The next claim must name `session`.
    pub(super) fn end_writers(&mut self, volume: VolumeId, session: SessionId) {
        let entries = vec![WriteRight { session, ..WriteRight::NONE }];
        self.end_session(session);
        let list = Writers { entries, is_migratable: false, ..self.writers_of(volume) };
        self.set_writers(volume, list);
    }

    /// Stores the list, and ends each session that has lost its entry.
    fn set_writers(&mut self, volume: VolumeId, list: Writers) {
        for old in self.writers_of(volume).entries {
            if list.entries.iter().all(|it| it.session != old.session) {
                self.end_session(old.session);
            }
        }
        self.writers.insert(volume, list);
    }

    pub(super) fn end_session(&mut self, id: SessionId) {
        self.replaced.extend(self.sessions.remove(&id).map(|_| id));
    }

    fn writers_of(&self, volume: VolumeId) -> Writers {
        self.writers.get(&volume).cloned().unwrap_or_default()
    }

    fn find_writer(&self, volume: VolumeId, session: SessionId) -> Option<(Writers, usize)> {
        let list = self.writers.get(&volume)?;
        Some((list.clone(), list.entries.iter().position(|it| it.session == session)?))
    }

    pub(super) fn last_holder(&self, volume: VolumeId) -> SessionId {
        self.writers_of(volume).entries[0].session
    }

    pub(super) fn is_waiting(&self, volume: VolumeId, session: SessionId) -> bool {
        let list = self.writers.get(&volume);
        list.is_some_and(|list| list.entries[1..].iter().any(|it| it.session == session))
    }

    pub(super) fn admits_others(&self, volume: VolumeId) -> bool {
        self.volumes.contains_key(&volume)
            && !self.writers_of(volume).entries.iter().any(|it| self.refuses_others(it))
    }

    fn refuses_others(&self, entry: &WriteRight) -> bool {
        entry.is_held && (entry.writer.is_some() || self.is_open(entry))
    }

    fn is_open(&self, entry: &WriteRight) -> bool {
        self.sessions.contains_key(&entry.session)
    }
}
