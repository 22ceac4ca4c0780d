//! Makes `nbdctl` a multi-call binary.
//!
//! The binary contains all services. When invoked under a service's name, it runs as that service,
//! with the same flags, environment and exit codes. The container image uses links for this.

use std::ffi::OsStr;
use std::path::Path;
use std::process::ExitCode;

type Main = fn() -> ExitCode;

/// The entry point of each service, by program name.
const PROGRAMS: [(&str, Main); 3] = [
    ("nbd-replica", nbd_replica::program::main),
    ("nbd-lb", nbd_lb::program::main),
    ("nbd-control", nbd_control::program::main),
];

/// Returns the entry point if `called`, which is `argv[0]`, names a service.
pub(crate) fn named(called: Option<&OsStr>) -> Option<Main> {
    let name = Path::new(called?).file_name()?;
    PROGRAMS.into_iter().find(|(program, _)| name == *program).map(|(_, main)| main)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_name_counts_and_nothing_else() {
        let is = |called: &str| named(Some(OsStr::new(called))).is_some();
        for service in ["nbd-lb", "/bin/nbd-replica", "./nbd-lb", "dist/nbd-control"] {
            assert!(is(service), "{service}");
        }
        for other in ["nbdctl", "", "/", "nbd-lb/nbdctl", "nbd-lb.old", "nbd-client", "nbd"] {
            assert!(!is(other), "{other}");
        }
        assert!(named(None).is_none());
    }
}
