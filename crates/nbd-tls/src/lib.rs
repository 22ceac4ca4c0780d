//! TLS for every process: certificates that reload, identities, streams.
