//! The highest format level that a service supports.

use nbd_model::FormatLevel;

/// Set to `true`, makes a test build act like the next release. Other builds ignore the variable.
const TRIAL_VARIABLE: &str = "NBD_TRIAL_FORMAT_LEVEL";

/// The highest format level that this process supports.
#[must_use]
pub fn format_level_max() -> FormatLevel {
    let is_trial = nbd_planted::HAS_TRIAL_LEVEL
        && std::env::var_os(TRIAL_VARIABLE).is_some_and(|value| value == "true");
    if is_trial { FormatLevel::TRIAL } else { FormatLevel::LATEST }
}
