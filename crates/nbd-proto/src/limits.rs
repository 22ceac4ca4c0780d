//! The limits enforced on peers. Their relations are checked at compile time.
//!
//! Every length that a peer announces is checked against a limit before it is used to allocate,
//! skip or reply.

/// Maximum length of an export name, description, metadata query or error message. The
/// specification fixes this value ("Conventions").
pub const STRING_BYTES_MAX: usize = 4096;

/// Maximum length of an export name. The specification advises clients to stay within 256 bytes.
pub const EXPORT_NAME_BYTES_MAX: usize = STRING_BYTES_MAX;

/// Maximum length of an export description. Longer ones are truncated at a character boundary.
pub const DESCRIPTION_BYTES_MAX: usize = STRING_BYTES_MAX;

/// Maximum length of a description in an export list, because `nbd-client -l` aborts on replies
/// above roughly 1,000 bytes. A request for a single export returns the full description.
pub const LIST_DESCRIPTION_BYTES_MAX: usize = 255;

/// Maximum length of an error message. Longer ones are truncated at a character boundary.
pub const ERROR_TEXT_BYTES_MAX: usize = STRING_BYTES_MAX;

/// Maximum size of option data that is buffered and parsed. It fits a full-length name and 14
/// full-length queries, far more than any client sends. Larger known options are skipped and get
/// `NBD_REP_ERR_TOO_BIG`.
pub const OPTION_BYTES_MAX: usize = 64 * 1024;

/// Maximum size of option data that is skipped. A larger option closes the connection, so that a
/// peer cannot waste server time (compare the 4 GiB skips of CVE-2017-15119).
pub const OPTION_SKIP_BYTES_MAX: usize = 1024 * 1024;

/// Maximum number of options in a handshake; more close the connection. Real clients send fewer
/// than ten.
pub const OPTIONS_MAX: u32 = 256;

/// Options that a client may send in addition for each export of a list. `nbdinfo --list` sends
/// three to describe each export; `qemu-nbd --list` sends two.
pub const OPTIONS_PER_EXPORT: u32 = 4;

/// Maximum number of queries in `NBD_OPT_LIST_META_CONTEXT` or `NBD_OPT_SET_META_CONTEXT`; more get
/// `NBD_REP_ERR_TOO_BIG`. With only one context, no client needs more than a few.
pub const META_QUERIES_MAX: usize = 32;

/// Maximum size of the reply to `NBD_OPT_LIST`, which is built in memory. A longer list ends with
/// `NBD_REP_ERR_TOO_BIG`. The limit fits 65,536 exports with 200 bytes of name and description
/// each.
pub const LIST_REPLY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum size of an option reply that a client accepts. A name and a description need 8 KiB.
pub const OPTION_REPLY_BYTES_MAX: usize = 64 * 1024;

/// Maximum payload of a request or content chunk, announced in `NBD_INFO_BLOCK_SIZE`. The
/// specification expects every server to accept 32 MiB ("Size constraints").
pub const REQUEST_PAYLOAD_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// Maximum payload that is discarded so that an oversized request can get `NBD_EINVAL`. A larger
/// payload closes the connection.
pub const WRITE_DRAIN_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The announced minimum block size. A larger value would break kernel clients, which never query
/// it. It would also make qemu use read-modify-write, which loses updates between connections.
pub const BLOCK_BYTES_MIN: u32 = 1;

/// The announced preferred block size, equal to the block size of the store.
pub const BLOCK_BYTES_PREFERRED: u32 = 4096;

/// Maximum number of extents in a block status reply. The specification allows 2^20, but 2^16 keeps
/// a reply at 1 MiB. Clients request the rest separately.
pub const BLOCK_STATUS_EXTENTS_MAX: usize = 1 << 16;

/// Maximum number of extents in a chunk that a client accepts, as in the specification.
pub const REPLY_EXTENTS_MAX: usize = 1 << 20;

/// Maximum extent length in 32-bit block status. It is a multiple of [`BLOCK_BYTES_PREFERRED`], so
/// a truncated extent stays aligned. CVE-2025-47711 was a failed assertion on an oversized extent.
pub const COMPACT_EXTENT_BYTES_MAX: u32 = u32::MAX - (BLOCK_BYTES_PREFERRED - 1);

/// Maximum number of disjoint ranges that a client tracks for one read. Normal servers send
/// adjacent chunks, which merge into one range. The limit bounds the memory used for scattered
/// chunks.
pub const READ_PIECES_MAX: usize = 4096;

/// Maximum size of an error chunk that a client accepts. It fits the fixed fields, a full message
/// and an offset, doubled to allow for future fields.
pub const ERROR_CHUNK_BYTES_MAX: usize = 2 * (ERROR_TEXT_BYTES_MAX + 14);

/// Maximum export size. Larger sizes crashed clients that store offsets as signed integers
/// (CVE-2023-5215).
pub const EXPORT_BYTES_MAX: u64 = (1 << 63) - 1;

const _: () = {
    // A name fits an option together with the fields around it.
    assert!(EXPORT_NAME_BYTES_MAX + 6 <= OPTION_BYTES_MAX);
    assert!(OPTION_BYTES_MAX <= OPTION_SKIP_BYTES_MAX);
    // The client in this crate accepts everything that the server in this crate sends.
    assert!(4 + EXPORT_NAME_BYTES_MAX + DESCRIPTION_BYTES_MAX <= OPTION_REPLY_BYTES_MAX);
    assert!(OPTION_REPLY_BYTES_MAX <= LIST_REPLY_BYTES_MAX);
    assert!(BLOCK_STATUS_EXTENTS_MAX <= REPLY_EXTENTS_MAX);
    assert!(ERROR_TEXT_BYTES_MAX <= u16::MAX as usize);
    // "Size constraints": the preferred size is a power of two, at least 512, and at least the
    // minimum size. The maximum payload is at least the preferred size.
    assert!(BLOCK_BYTES_MIN.is_power_of_two() && BLOCK_BYTES_MIN <= 65_536);
    assert!(BLOCK_BYTES_PREFERRED.is_power_of_two() && BLOCK_BYTES_PREFERRED >= 512);
    assert!(BLOCK_BYTES_MIN <= BLOCK_BYTES_PREFERRED);
    assert!(BLOCK_BYTES_PREFERRED as u64 <= REQUEST_PAYLOAD_BYTES_MAX);
    // A content chunk's length field (payload and an 8-byte offset) and a hole's length are 32
    // bits.
    assert!(REQUEST_PAYLOAD_BYTES_MAX + 8 <= u32::MAX as u64);
    assert!(REQUEST_PAYLOAD_BYTES_MAX <= WRITE_DRAIN_BYTES_MAX);
    assert!(COMPACT_EXTENT_BYTES_MAX.is_multiple_of(BLOCK_BYTES_PREFERRED));
};

/// Truncates `text` to at most `max` bytes, at a character boundary.
pub(crate) fn clip(text: &str, max: usize) -> &str {
    &text[..text.floor_char_boundary(max)]
}
