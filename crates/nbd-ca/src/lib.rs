//! The cluster CA: issues, renews and revokes certificates.
//!
//! [`Authority`] manages one directory. It contains the CA's own files, and one TLS directory for
//! each holder of a certificate:
//!
//! ```text
//! tls/ca/         key-ID.pem for each CA key; state.toml, the record of all certificates
//! tls/nbd-1-1/    ca-cert.pem  ca-crl.pem  server-cert.pem  server-key.pem  policy.toml
//! tls/balancer/   the same, for all load balancers
//! tls/control/    the same, for the control API
//! tls/alice/      ca-cert.pem  ca-crl.pem  client-cert.pem  client-key.pem
//! ```
//!
//! Each call locks the directory and reads the record, so several processes may share a CA. A call
//! saves the record before it writes a certificate. After a crash, no certificate therefore exists
//! that the CA cannot revoke, and [`Authority::renew`] writes all missing files. All calls block.
//!
//! A cluster can hold the record in its map. The record is then *shared*: control APIs change it as
//! an [`AccessRecord`], and `state.toml` is a copy. [`Applicant`] is the side of one who joins.
//! In Kubernetes, a [`Bundle`] takes the place of the directory.

mod addresses;
mod applicant;
mod authority;
mod digest;
mod error;
mod files;
mod join_token;
mod limits;
mod names;
mod policy;
mod record;
mod removal;
mod renewal;
mod role;
mod shared;
mod signer;
#[cfg(test)]
mod tests;
mod trust;
mod validity;

pub use nbd_tls::Mode;

pub use self::addresses::Addresses;
pub use self::applicant::Applicant;
pub use self::authority::{Authority, BALANCER, CONTROL, Certificate, Issuer, Node, Setup};
pub use self::digest::{Digest, new_secret};
pub use self::error::Error;
pub use self::join_token::{InvalidToken, JoinToken};
pub use self::limits::{DAYS_DEFAULT, DAYS_MAX};
pub use self::names::{canonical_host, check_cluster};
pub use self::policy::Policy;
pub use self::removal::remove_credentials;
pub use self::renewal::RenewalRequest;
pub use self::role::Role;
pub use self::shared::{AccessRecord, Bundle, ROOT, check_machine};
pub use self::trust::{install_trust, missing_trust};
pub use self::validity::Validity;
