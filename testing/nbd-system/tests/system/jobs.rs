//! The backups and restores that the control APIs carry out.

mod buckets;
mod commands;
mod long;
mod names;
mod outages;
mod projects;
mod restores;
mod retention;
mod support;
mod together;
mod warnings;
