//! The NBD driver of Linux. Each test boots a guest, so all belong to the long tier.

mod long;
