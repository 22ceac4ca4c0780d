//! The services that `nbdctl` contains.
//!
//! `nbdctl service NAME` runs a service, and so does a link to `nbdctl` with the service's name.
//! Both have the flags, variables, help and exit codes of the service's own program.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches, ValueEnum};
use nbd_service::Failure;
use nbd_service::exit::{parse_words, report};

use crate::commands::child;

/// Flags of `nbdctl service`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Kill the service when this parent process exits.
    #[arg(long, value_name = "PID", hide = true)]
    parent: Option<u32>,

    /// The service to run.
    #[arg(value_name = "NAME")]
    service: Service,

    /// The flags of the service. `nbdctl service NAME --help` lists them.
    #[arg(value_name = "FLAGS")]
    flags: Vec<OsString>,
}

pub(crate) const HELP: &str = "\
Examples:
  nbdctl service nbd-replica --cluster cluster.toml --node nbd-1-1 --data-dir data
  nbdctl service nbd-lb --cluster cluster.toml
  nbdctl service nbd-control --help

A link to nbdctl with the name of a service does the same. The exit code is that of the service.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Service {
    /// The replicas of one node.
    #[value(name = Self::Replica.name())]
    Replica,
    /// A load balancer.
    #[value(name = Self::LoadBalancer.name())]
    LoadBalancer,
    /// The control API.
    #[value(name = Self::Control.name())]
    Control,
    /// The device manager, which reconnects the block devices of this machine.
    #[value(name = Self::Attach.name())]
    Attach,
    /// The forwarder behind the local socket, for the virtual machines of this host.
    #[value(name = Self::Socket.name())]
    Socket,
    /// The CSI driver for Kubernetes.
    #[value(name = Self::Csi.name())]
    Csi,
    /// The volume plugin for Docker.
    #[value(name = Self::Docker.name())]
    Docker,
    /// The service that replaces pods and updates nodes in Kubernetes.
    #[value(name = Self::Kube.name())]
    Kube,
}

impl Service {
    /// The service of a link. `called` is `argv[0]`.
    pub(crate) fn of_link(called: &OsStr) -> Option<Self> {
        Self::named(Path::new(called).file_name()?)
    }

    fn named(name: &OsStr) -> Option<Self> {
        Self::value_variants().iter().copied().find(|service| name == service.name())
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Replica => "nbd-replica",
            Self::LoadBalancer => "nbd-lb",
            Self::Control => "nbd-control",
            Self::Attach => "nbd-attach",
            Self::Socket => "nbd-socket",
            Self::Csi => "nbd-csi",
            Self::Docker => "nbd-docker",
            Self::Kube => "nbd-kube",
        }
    }

    /// The command line of the service.
    pub(crate) fn command(self) -> clap::Command {
        let command = match self {
            Self::Replica => nbd_replica::Args::command(),
            Self::LoadBalancer => nbd_lb::Args::command(),
            Self::Control => nbd_control::Args::command(),
            Self::Attach => nbd_attach::Args::command(),
            Self::Socket => nbd_socket::Args::command(),
            Self::Csi => nbd_csi::Args::command(),
            Self::Docker => nbd_docker::Args::command(),
            Self::Kube => nbd_kube::Args::command(),
        };
        command.long_version(crate::LONG_VERSION)
    }

    /// Runs the service until it stops. `words` are the program name and the flags.
    pub(crate) fn main(self, words: Vec<OsString>) -> ExitCode {
        match self {
            Self::Replica => self.parse_and_run(words, nbd_replica::program::run),
            Self::LoadBalancer => self.parse_and_run(words, nbd_lb::program::run),
            Self::Control => self.parse_and_run(words, nbd_control::program::run),
            Self::Attach => self.parse_and_run(words, nbd_attach::program::run),
            Self::Socket => self.parse_and_run(words, nbd_socket::program::run),
            Self::Csi => self.parse_and_run(words, nbd_csi::program::run),
            Self::Docker => self.parse_and_run(words, nbd_docker::program::run),
            Self::Kube => self.parse_and_run(words, nbd_kube::program::run),
        }
    }

    fn parse_and_run<A: FromArgMatches>(
        self,
        words: Vec<OsString>,
        run: fn(A) -> Result<(), Failure>,
    ) -> ExitCode {
        match parse_words(self.command(), words) {
            Ok(args) => report(run(args)),
            Err(code) => code,
        }
    }
}

/// Runs the service in this process.
pub(crate) fn run(args: Args) -> ExitCode {
    let Args { parent, service, mut flags } = args;
    // `run-child` would not do: executing a file with capabilities cancels this request.
    if let Err(failure) = parent.map_or(Ok(()), child::exit_with_parent) {
        return report(Err(failure));
    }
    // `top` and `pgrep` then show the same name as for a link. The service works without the name.
    let _ = std::fs::write("/proc/self/comm", service.name());
    flags.insert(0, service.name().into());
    service.main(flags)
}

/// Inserts `--` before the name of the service. All later words, such as `--help`, then belong to
/// the service and not to `nbdctl`.
pub(crate) fn separate_flags(words: &mut Vec<OsString>) {
    let mut options = words.iter().take_while(|word| *word != "--");
    if let Some(name) = options.position(|word| Service::named(word).is_some()) {
        words.insert(name, "--".into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_name_counts_and_nothing_else() {
        let is = |called: &str| Service::of_link(OsStr::new(called)).is_some();
        for service in ["nbd-lb", "/bin/nbd-replica", "./nbd-lb", "dist/nbd-control"] {
            assert!(is(service), "{service}");
        }
        for other in ["nbdctl", "", "/", "nbd-lb/nbdctl", "nbd-lb.old", "nbd-client", "nbd"] {
            assert!(!is(other), "{other}");
        }
    }
}
