//! Backup repositories.
