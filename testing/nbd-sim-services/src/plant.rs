//! Planted faults: deliberate defects that the simulation must detect.

use std::str::FromStr;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plant {
    /// All nodes lose power after the work, and their disks lose the latest durable writes.
    ForgetfulDisks,
    /// A defect of an earlier version of the services, or a broken safety rule of the store.
    #[cfg(feature = "planted-faults")]
    Earlier(nbd_planted::Fault),
}

impl Plant {
    fn all() -> impl Iterator<Item = (&'static str, Self)> {
        let all = [("forgetful-disks", Self::ForgetfulDisks)].into_iter();
        #[cfg(feature = "planted-faults")]
        let all = {
            use nbd_planted::Fault;
            let lists = [
                Fault::OF_SERVICES,
                Fault::OF_SNAPSHOTS,
                Fault::OF_DIRECT_WRITES,
                Fault::OF_GROWTH,
                Fault::OF_SPLITS,
                Fault::OF_HEALING,
                Fault::OF_WRITER_QUEUE,
                Fault::OF_WAITING_CONNECTIONS,
                Fault::OF_GROUPS,
                Fault::OF_LOCAL_READS,
                Fault::OF_JOBS,
                Fault::OF_SOCKET,
                &[("brake-counts-disks", Fault::BrakeCountsDisks)],
                &[("late-votes-ignored", Fault::LateVotesIgnored)],
            ];
            all.chain(lists.into_iter().flatten().map(|&(name, of)| (name, Self::Earlier(of))))
        };
        all
    }

    pub(crate) fn name(self) -> &'static str {
        Self::all().find(|(_, plant)| *plant == self).map_or("", |(name, _)| name)
    }

    /// The defect to enable in the code of the services.
    pub(crate) const fn in_services(self) -> Option<nbd_planted::Fault> {
        match self {
            Self::ForgetfulDisks => None,
            #[cfg(feature = "planted-faults")]
            Self::Earlier(fault) => Some(fault),
        }
    }
}

impl FromStr for Plant {
    type Err = String;

    fn from_str(wanted: &str) -> Result<Self, Self::Err> {
        let found = Self::all().find(|(name, _)| *name == wanted);
        found.map(|(_, plant)| plant).ok_or_else(|| {
            let names: Vec<_> = Self::all().map(|(name, _)| name).collect();
            format!("this build has only these planted faults: {}", names.join(", "))
        })
    }
}
