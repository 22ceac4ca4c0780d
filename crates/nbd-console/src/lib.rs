//! The pages of the web console, without I/O.
//!
//! A page is a struct of [`nbd_api`] values whose `Display` writes HTML. The templates are in
//! `templates/`. askama checks them at compile time and escapes all text. `nbd-control` fetches the
//! values, checks the visitor and serves the result.
//!
//! - [`pages`]: the pages that show the cluster; [`Frame`]: what all pages have in common.
//! - [`history_pages`]: charts, events and capacity; `chart` draws the charts.
//! - [`access_pages`]: clients, invitations and tokens.
//! - [`upkeep_pages`]: backups, notifications and quotas; [`Upkeep`]: their changes.
//! - [`Action`] and [`FormPage`]: the changes, their forms and their `nbdctl` commands.
//! - [`ManualPage`]: a page of the manual.
//! - [`link`]: the addresses of the pages.
//! - [`assets`]: the style sheet, the script and the icon.
//! - `verdict`: the sentence about health; `figures`: rates and latencies; `format`: numbers.
//! - `repair`: missing copies and the plan; `incident`: events that share a row.
//!
//! **Invariant:** no template marks text as safe, and no page has an inline script or style.

#![warn(missing_docs)]

pub mod access_pages;
pub mod assets;
pub mod history_pages;
pub mod link;
pub mod pages;
pub mod upkeep_pages;

mod action;
mod chart;
mod figures;
mod form;
mod format;
mod frame;
mod incident;
mod manual;
mod repair;
mod verdict;

use std::time::Duration;

pub use action::upkeep::Upkeep;
pub use action::upkeep::fields::UpkeepValues;
pub use action::{Action, Bulk};
pub use form::{FormPage, FormValues};
pub use frame::Frame;
pub use manual::ManualPage;

/// The number of rows on a page of a list. A page of volumes then has about 25 KB.
pub const PAGE_ROWS: usize = 50;

/// The header of the script's requests. Their answers need only the live parts of a page.
pub const REFRESH_HEADER: &str = "cinderblock-refresh";

/// With this value of the header, the script keeps its small charts. The answer needs no history.
pub const QUICK_REFRESH: &str = "quick";

/// How often the script fetches a visible page again.
pub const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The same for pages that cost more and change slowly. The nodes take a sample every 10 s.
pub const SLOW_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
