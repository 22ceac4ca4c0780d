//! End-to-end tests of clusters that `nbdctl init` and `nbdctl join` set up.

mod access;
mod bad_input;
mod clock;
mod console;
mod decade;
mod disaster;
mod disks;
mod earlier_words;
mod enrolment;
mod killed;
mod leave;
mod losses;
mod machines;
mod moves;
mod quiet_month;
mod reinstalled;
mod releases;
mod restart;
mod rotation;
mod scenario;
mod socket;
pub(crate) mod support;
mod surroundings;
pub(crate) mod traffic;
mod upgrade;
mod years;
