//! Limits of the CA, with their reasons.

use jiff::{SignedDuration, Timestamp};

pub(crate) const DAY: SignedDuration = SignedDuration::from_hours(24);

/// Days for which a certificate is valid by default. A yearly renewal then has a month to spare.
pub const DAYS_DEFAULT: u16 = 400;

/// Days for which the CA is valid: 20 years. No certificate lasts longer than its CA.
pub const DAYS_MAX: u16 = 7305;

/// The start of each CA and of its revocation lists: the year 2000. A start protects nothing, and
/// qemu refuses a CA that a wrong clock has dated in the future.
pub(crate) const CA_START: Timestamp = Timestamp::constant(946_684_800, 0);

/// Longest common name of a certificate (RFC 5280, `ub-common-name`).
pub(crate) const NAME_BYTES_MAX: usize = 64;

/// Longest DNS name, and longest part between two dots (RFC 1035).
pub(crate) const DNS_NAME_BYTES_MAX: usize = 253;
pub(crate) const DNS_LABEL_BYTES_MAX: usize = 63;

/// Largest renewal request. A request for a P-256 key has about 400 bytes.
pub(crate) const REQUEST_BYTES_MAX: usize = 16 << 10;

/// Certificates that one name may get by request within a day. Each one stays in the record, so a
/// faulty process must not renew in a loop. All load balancers share one name.
pub(crate) const RENEWALS_PER_DAY_MAX: usize = 200;

/// A machine replaces its invalid certificates until one name has this many from the last day.
pub(crate) const OWN_RENEWALS_PER_DAY_MAX: usize = 10;

/// A client's certificate renews itself until its name has this many newer ones. Then no client
/// can fill a shared record.
pub(crate) const CLIENT_RENEWALS_MAX: usize = 20;

/// The room for a shared record and its revocation lists in the cluster map.
pub(crate) const SHARED_BYTES_MAX: usize = 512 << 10;

/// Clients and tokens stop here. The rest is for machines, without which nothing works.
pub(crate) const SHARED_NEW_BYTES_MAX: usize = SHARED_BYTES_MAX / 8 * 7;

/// Up to here, invited clients still join, and clients renew.
pub(crate) const SHARED_CLIENT_BYTES_MAX: usize = SHARED_BYTES_MAX.midpoint(SHARED_NEW_BYTES_MAX);

/// Health warns from here on, while some dozens of further clients still fit.
pub(crate) const SHARED_WARNING_BYTES: usize = SHARED_NEW_BYTES_MAX / 5 * 4;

/// Superseded certificates stay for this long after they expire, because a connection can outlive
/// its certificate. Removed tokens stay as long, for machines that have missed the removal.
pub(crate) const KEPT_FOR: SignedDuration = SignedDuration::from_hours(365 * 24);

/// A revoked certificate stays for this long after it expires, for processes whose clocks are late.
pub(crate) const REVOKED_KEPT_FOR: SignedDuration = SignedDuration::from_hours(30 * 24);

/// Revoked certificates leave together at this interval. Each shorter list makes the TLS
/// directories keep the list before it, and earlier releases keep all of them.
pub(crate) const FORGETTING_INTERVAL: SignedDuration = SignedDuration::from_hours(90 * 24);

/// The room for earlier lists in `ca-crl.pem`. They refuse what a wrong clock or a recovery has
/// taken out of the record. A full record has a list of a third of this size.
pub(crate) const EARLIER_LISTS_BYTES_MAX: usize = 512 << 10;

/// So many revoked certificates take a seventh of a record. With more, it begins to save room.
pub(crate) const FEW_REVOKED_MAX: usize = 200;

/// Within this time, a second revocation of a name is a repeat of the request, and changes nothing.
pub(crate) const REPEAT_WITHIN: SignedDuration = SignedDuration::from_secs(60);
