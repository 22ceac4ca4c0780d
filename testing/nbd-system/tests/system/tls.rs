//! TLS for clients, between processes and for the control API, and the cluster CA.

mod balancer;
mod bundle;
mod ca;
mod company_ca;
mod foreign_files;
mod full_disk;
pub(crate) mod https;
pub(crate) mod interop;
mod mutual;
mod renewal;
mod status;
mod up;
mod warnings;
