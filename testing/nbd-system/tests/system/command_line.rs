//! What people type into `nbdctl`, and what they paste from its output.

mod forms;
mod messages;
mod schedules;
mod settings;

use crate::up::managed::fails;
use crate::up::support::Up;

#[track_caller]
fn assert_refused(up: &Up, command: &str, code: i32, text: &str) {
    let (found, printed) = fails(up, command);
    assert!(found == Some(code) && printed.contains(text), "{command}: {found:?} {printed}");
}
