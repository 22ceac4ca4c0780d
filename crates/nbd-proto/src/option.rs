//! Options and their replies as bytes, for both sides of a handshake.

use bytes::{BufMut, BytesMut};

use crate::constants::{
    OPTION_HEADER_BYTES, OPTION_MAGIC, OPTION_REPLY_HEADER_BYTES, OPTION_REPLY_MAGIC, info,
};
use crate::export::{ExportName, ExportNameError};
use crate::limits::{META_QUERIES_MAX, STRING_BYTES_MAX};
use crate::wire::Reader;

/// Appends an option with its data. A client waits for the last reply to one option before it sends
/// the next.
///
/// # Panics
///
/// If the length of the data does not fit in 32 bits.
pub fn encode_option(out: &mut BytesMut, option: u32, data: &[u8]) {
    out.reserve(OPTION_HEADER_BYTES + data.len());
    out.put_u64(OPTION_MAGIC);
    out.put_u32(option);
    out.put_u32(u32::try_from(data.len()).expect("option data is bounded far below 32 bits"));
    out.put_slice(data);
}

/// Appends a reply of type `reply` to `option`.
///
/// # Panics
///
/// If the length of the data does not fit in 32 bits.
pub fn encode_option_reply(out: &mut BytesMut, option: u32, reply: u32, data: &[&[u8]]) {
    let length: usize = data.iter().map(|piece| piece.len()).sum();
    out.reserve(OPTION_REPLY_HEADER_BYTES + length);
    out.put_u64(OPTION_REPLY_MAGIC);
    out.put_u32(option);
    out.put_u32(reply);
    out.put_u32(u32::try_from(length).expect("option replies are bounded far below 32 bits"));
    for piece in data {
        out.put_slice(piece);
    }
}

/// Data of `NBD_OPT_INFO` and `NBD_OPT_GO`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InfoOption {
    /// The export to look up.
    pub name: ExportName,
    /// The requested information.
    pub requests: InfoRequests,
}

/// The requested information types. The server always sends `NBD_INFO_EXPORT`, ignores unknown
/// types and answers duplicates once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct InfoRequests {
    /// `NBD_INFO_NAME`.
    pub name: bool,
    /// `NBD_INFO_DESCRIPTION`.
    pub description: bool,
    /// `NBD_INFO_BLOCK_SIZE`.
    pub block_size: bool,
    /// The server's [`Locality`](crate::Locality).
    pub locality: bool,
}

impl InfoOption {
    /// Encodes the option's data, without the option header.
    pub fn encode(&self) -> BytesMut {
        let kinds = [
            (self.requests.name, info::NAME),
            (self.requests.description, info::DESCRIPTION),
            (self.requests.block_size, info::BLOCK_SIZE),
            (self.requests.locality, info::LOCALITY),
        ];
        let mut out = BytesMut::new();
        put_prefixed(&mut out, self.name.as_bytes());
        let asked = kinds.iter().filter(|(asked, _)| *asked);
        out.put_u16(u16::try_from(asked.clone().count()).unwrap_or_default());
        asked.for_each(|(_, kind)| out.put_u16(*kind));
        out
    }

    /// Decodes the option's data. Trailing bytes are an error.
    pub fn decode(data: &[u8]) -> Result<Self, OptionDataError> {
        let mut reader = Reader::new(data);
        let name = read_name(&mut reader)?;
        let count = reader.u16().ok_or(OptionDataError::Truncated)?;
        let mut requests = InfoRequests::default();
        for _ in 0..count {
            match reader.u16().ok_or(OptionDataError::Truncated)? {
                info::NAME => requests.name = true,
                info::DESCRIPTION => requests.description = true,
                info::BLOCK_SIZE => requests.block_size = true,
                info::LOCALITY => requests.locality = true,
                _ => {}
            }
        }
        if !reader.is_empty() {
            return Err(OptionDataError::TrailingBytes);
        }
        Ok(Self { name, requests })
    }
}

/// Data of `NBD_OPT_LIST_META_CONTEXT` and `NBD_OPT_SET_META_CONTEXT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetaContextOption<'a> {
    /// The export whose contexts are queried.
    pub name: ExportName,
    /// At most [`META_QUERIES_MAX`] queries, each `namespace:leaf` by convention. Queries are only
    /// compared, so they need not be valid UTF-8.
    pub queries: Vec<&'a [u8]>,
}

impl<'a> MetaContextOption<'a> {
    /// Encodes the option's data, without the option header.
    ///
    /// # Panics
    ///
    /// If the length of a query does not fit in 32 bits.
    pub fn encode(&self) -> BytesMut {
        let mut out = BytesMut::new();
        put_prefixed(&mut out, self.name.as_bytes());
        out.put_u32(u32::try_from(self.queries.len()).unwrap_or(u32::MAX));
        self.queries.iter().for_each(|query| put_prefixed(&mut out, query));
        out
    }

    /// Decodes the option's data. Trailing bytes are an error.
    pub fn decode(data: &'a [u8]) -> Result<Self, OptionDataError> {
        let mut reader = Reader::new(data);
        let name = read_name(&mut reader)?;
        let count = reader.u32().ok_or(OptionDataError::Truncated)?;
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        if count > META_QUERIES_MAX {
            return Err(OptionDataError::TooManyQueries);
        }
        let mut queries = Vec::with_capacity(count);
        for _ in 0..count {
            let query = reader.prefixed().ok_or(OptionDataError::Truncated)?;
            if query.len() > STRING_BYTES_MAX {
                return Err(OptionDataError::QueryTooLong);
            }
            queries.push(query);
        }
        if !reader.is_empty() {
            return Err(OptionDataError::TrailingBytes);
        }
        Ok(Self { name, queries })
    }
}

/// Why an option's data is malformed. The option is refused, but the handshake continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionDataError {
    /// A length or count points past the end of the data.
    #[error("option data ends too early")]
    Truncated,
    /// The data has trailing bytes. qemu-nbd once crashed by parsing these as the next option.
    #[error("option data has bytes left over")]
    TrailingBytes,
    /// The export name is invalid.
    #[error("option data has an invalid export name")]
    Name(#[source] ExportNameError),
    /// More than [`META_QUERIES_MAX`].
    #[error("option data has more than {META_QUERIES_MAX} queries")]
    TooManyQueries,
    /// A query longer than [`STRING_BYTES_MAX`].
    #[error("option data has a query of more than {STRING_BYTES_MAX} bytes")]
    QueryTooLong,
}

fn read_name(reader: &mut Reader<'_>) -> Result<ExportName, OptionDataError> {
    let bytes = reader.prefixed().ok_or(OptionDataError::Truncated)?;
    ExportName::from_bytes(bytes).map_err(OptionDataError::Name)
}

fn put_prefixed(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(u32::try_from(bytes.len()).expect("strings are bounded far below 32 bits"));
    out.put_slice(bytes);
}
