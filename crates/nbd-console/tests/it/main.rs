//! Tests of the rendered pages.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod outages;
mod pages;
mod upkeep;
