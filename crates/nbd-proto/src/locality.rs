//! Where a server runs: Cinderblock's own information type in `NBD_REP_INFO`.
//!
//! ```text
//! │ cluster: u64 │ machine: u64 │ zone: u64 │ leader: u16 │ ignored, for later releases
//! ```

use bytes::BufMut as _;

use crate::wire::Reader;

/// Lets a client compare the servers of an export. The numbers are hashes of names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Locality {
    /// The server's cluster.
    pub cluster: u64,
    /// The server's machine.
    pub machine: u64,
    /// The server's zone; 0 if unknown.
    pub zone: u64,
    /// How far the server is from the leader of the export.
    pub leader: Distance,
}

/// How far two processes are apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distance {
    /// In different zones, or unknown.
    Far = 0,
    /// On different machines of one zone.
    SameZone = 1,
    /// On one machine.
    SameMachine = 2,
}

impl Locality {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = [self.cluster, self.machine, self.zone].map(u64::to_be_bytes).concat();
        out.put_u16(self.leader as u16);
        out
    }

    pub(crate) fn decode(mut reader: Reader<'_>) -> Option<Self> {
        let (cluster, machine, zone) = (reader.u64()?, reader.u64()?, reader.u64()?);
        let leader = match reader.u16()? {
            1 => Distance::SameZone,
            2 => Distance::SameMachine,
            _ => Distance::Far,
        };
        Some(Self { cluster, machine, zone, leader })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_are_fixed_and_can_be_extended() {
        let locality = Locality { cluster: 1, machine: 2, zone: 3, leader: Distance::SameMachine };
        let bytes = b"\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\x02later";
        assert_eq!(locality.encode(), bytes[..26]);
        assert_eq!(Locality::decode(Reader::new(bytes)), Some(locality));
        assert_eq!(Locality::decode(Reader::new(&bytes[..25])), None);
    }
}
