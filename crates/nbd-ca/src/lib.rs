//! The cluster CA: issues, renews and revokes certificates.
