//! TLS for every process: certificates that reload, identities, streams.
//!
//! A [`Tls`] is the handle of one TLS directory. It performs handshakes with the files that are in
//! effect, and yields a [`Stream`] or a [`Refusal`]. This is the only crate that names rustls.
//!
//! ```text
//!  TLS directory ──read──▶ Files ──check──▶ Loaded ──▶ accept, connect ──▶ Stream
//!                   every second              │                              ▲
//!                                             └──── a revocation closes ─────┘
//! ```
//!
//! - `directory`: [`Tls`], which follows the files and closes the streams of revoked peers.
//! - `distributed`: the cluster's CAs and revocations, while they are not in the files.
//! - [`files`]: the names of the files, and their parsers.
//! - [`pem`]: splits PEM files into their blocks.
//! - `loaded`: decides which changed files take effect.
//! - [`names`]: revocation by name.
//! - `expiry`: which certificates end soon.
//! - `policy`: [`Policy`], from `policy.toml`.
//! - `identity`: [`Identity`] and [`Role`], from the subject of a certificate.
//! - `handshake`, `verify`: the settings of each [`Port`] and [`Protocol`], and the checks of a
//!   peer.
//! - `pinned`: clients that know only the hash of the CA.
//! - `outside`: [`OutsideTrust`], for the servers of other products.
//! - `refusal`: why a handshake failed.
//! - `kept`: peers that cannot renew their certificate.
//! - [`local`]: connections within a machine, which are authenticated but not encrypted.
//! - `renewed`: checks a renewed certificate before it is stored.
//! - `stream`, `records`: [`Stream`], and its encryption.
//! - `blocking`: [`BlockingStream`], for clients without a runtime.

mod blocking;
mod directory;
mod distributed;
mod expiry;
pub mod files;
mod handshake;
mod identity;
mod kept;
mod limits;
mod loaded;
pub mod local;
pub mod names;
mod outside;
pub mod pem;
mod pinned;
mod policy;
mod records;
mod refusal;
mod renewed;
mod stream;
mod verified;
mod verify;

pub use blocking::BlockingStream;
pub use directory::{Changes, Tls};
pub use distributed::{HeldClients, Unstored};
pub use expiry::{Expiry, warning_time};
pub use files::LoadError;
pub use handshake::{FIRST_BYTE, Port, Protocol};
pub use identity::{
    Certificate, Identity, Role, any_node_dns_name, node_dns_name, service_dns_name,
};
pub use kept::OutdatedPeer;
pub use outside::OutsideTrust;
pub use policy::{Mode, Policy};
pub use refusal::{Reason, Refusal};
pub use stream::Stream;
pub use verify::{install_default_provider, system_ca_certificates};

/// A future in a box. This crate compiles its body, and callers do not.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
