//! The subcommands and flags of `nbdctl ca`.

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use nbd_access::Project;
use nbd_ca::{DAYS_MAX, Mode, Role};
use nbd_service::{HostPort, HumanDuration};

use super::owner::Owner;

pub(crate) const HELP: &str = "\
Examples:
  nbdctl ca init --cluster cluster.toml --host lb.example --host 10.0.0.5
  nbdctl ca issue client alice --install
  nbdctl ca issue node nbd-1-4 --cluster cluster.toml
  nbdctl ca issue node nbd-1-5 --host 10.0.0.15      # for nbd-replica --join
  nbdctl ca renew
  nbdctl ca revoke alice
  nbdctl ca list
  nbdctl ca rotate
  nbdctl ca adopt --dir /var/lib/cinderblock/tls

After `nbdctl init` or `nbdctl ca adopt`, list, revoke and rotate use the control API.";

const REVOKE_HELP: &str = "\
Example:
  nbdctl ca revoke alice

To end only the access of a project to one volume, use `nbdctl volume revoke`.";

const ROTATE_HELP: &str = "\
Examples:
  nbdctl ca rotate
  nbdctl ca rotate --timeout 10m
  nbdctl ca rotate --force                       # without the machines and clients that are gone

After an interruption, repeat the command. The old CA stays valid until the change ends.";

/// The subcommands that never use the control API.
pub(crate) const LOCAL_COMMANDS: [&str; 4] = ["init", "issue", "renew", "retire"];

/// Flags of `nbdctl ca`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The directory of the CA. Default: ./tls, else that of the machine in the configuration
    /// file, else the ./data/tls of `nbdctl up`, else /var/lib/cinderblock/tls.
    #[arg(long, global = true, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,

    /// Afterwards, print the TLS directories of all processes as Kubernetes Secrets, with their
    /// keys.
    #[arg(long, global = true)]
    pub(super) kubernetes: bool,

    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a CA, and a TLS directory for each node, the load balancers and the control API.
    #[command(after_help = HELP)]
    Init(Init),
    /// Create a certificate and a TLS directory for a new name.
    #[command(after_help = HELP)]
    Issue(Issue),
    /// Replace keys and certificates, also expired ones. The earlier ones stay valid.
    #[command(after_help = HELP)]
    Renew(Renew),
    /// Revoke all certificates of a name, or one certificate.
    #[command(after_help = REVOKE_HELP)]
    Revoke {
        /// A name, or a serial number from `nbdctl ca list --all`.
        name: String,
        /// Revoke it even if the cluster has no record of it, as after `nbdctl recover`.
        #[arg(long)]
        unknown: bool,
    },
    /// Remove the old CA, after `init --next` and `renew`.
    #[command(after_help = "Example:\n  nbdctl ca retire")]
    Retire,
    /// Show the newest certificate of each name.
    #[command(after_help = HELP, alias = "ls")]
    List {
        /// Also show the earlier certificates.
        #[arg(long)]
        all: bool,
    },
    /// Move the record of a CA into its running cluster, so that `nbdctl invite` works. The control
    /// API must run with --ca of this directory.
    #[command(after_help = HELP)]
    Adopt,
    /// Replace the CA and all certificates of a running cluster, or continue to do so.
    #[command(after_help = ROTATE_HELP)]
    Rotate(Rotate),
}

#[derive(Debug, clap::Args)]
pub(super) struct Rotate {
    /// How long each step waits for all machines and clients. The exit code is then 4.
    #[arg(long, default_value = "2m", value_name = "TIME")]
    pub(super) timeout: HumanDuration,

    /// After the timeout, but at least a minute, go on without those that are missing. They must
    /// join again.
    #[arg(long)]
    pub(super) force: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct Init {
    /// The cluster's cluster.toml. Default: the variables NBD_SHARDS and NBD_CLUSTER.
    #[arg(long, value_name = "FILE")]
    pub(super) cluster: Option<PathBuf>,

    /// A host name or IP address at which clients reach the cluster. May be repeated.
    #[arg(long = "host", value_name = "HOST", value_delimiter = ',')]
    pub(super) hosts: Vec<String>,

    /// How many days the certificates are valid. Default: 400.
    #[arg(long, value_name = "N", value_parser = days())]
    pub(super) days: Option<u16>,

    /// The policy for all connections. Use allow to migrate a running cluster. Default: require,
    /// but allow for HTTP.
    #[arg(long, value_name = "allow|require", hide_possible_values = true)]
    pub(super) policy: Option<PolicyFlag>,

    /// The control API that renews the certificates of processes, as https://HOST:PORT.
    #[arg(long, value_name = "URL", value_parser = control_url)]
    pub(super) control: Option<String>,

    /// Give the new directories and files to this user and group. Needs root.
    #[arg(long, value_name = "USER:GROUP", conflicts_with = "next")]
    pub(super) owner: Option<Owner>,

    /// Succeed without a change if the CA exists.
    #[arg(long)]
    pub(super) if_missing: bool,

    /// Start to change an existing CA: add the next CA to every TLS directory.
    #[arg(long)]
    #[arg(conflicts_with_all = ["cluster", "hosts", "days", "policy", "control", "if_missing"])]
    pub(super) next: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct Issue {
    /// What the certificate allows.
    pub(super) role: RoleFlag,

    /// The name of the person, machine or node. It must be a valid DNS name.
    pub(super) name: String,

    /// For a client: restrict it to the volumes whose names begin with PROJECT/.
    #[arg(long)]
    pub(super) project: Option<Project>,

    /// For a node: a cluster.toml that contains its addresses.
    #[arg(long, value_name = "FILE")]
    pub(super) cluster: Option<PathBuf>,

    /// Give the new directory and its files to this user and group. Needs root.
    #[arg(long, value_name = "USER:GROUP")]
    pub(super) owner: Option<Owner>,

    #[command(flatten)]
    pub(super) common: CertificateFlags,
}

#[derive(Debug, clap::Args)]
pub(super) struct Renew {
    /// The names to renew. Default: all that are not revoked.
    #[arg(value_name = "NAME")]
    pub(super) names: Vec<String>,

    #[command(flatten)]
    pub(super) common: CertificateFlags,
}

/// Flags that `issue` and `renew` share.
#[derive(Debug, clap::Args)]
pub(super) struct CertificateFlags {
    /// For a process: a further host name or IP address. May be repeated.
    #[arg(long = "host", value_name = "HOST", value_delimiter = ',')]
    pub(super) hosts: Vec<String>,

    /// How many days the certificate is valid. Default: 400; a renewal keeps the number.
    #[arg(long, value_name = "N", value_parser = days())]
    pub(super) days: Option<u16>,

    /// For a client or admin: also copy the files to DIR. Default: where libnbd looks for them,
    /// which is ~/.pki/libnbd, or /etc/pki/libnbd for root.
    #[arg(long, value_name = "DIR", require_equals = true)]
    pub(super) install: Option<Option<PathBuf>>,

    /// Let --install replace the certificate and key of another CA.
    #[arg(long, requires = "install")]
    pub(super) force: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum RoleFlag {
    /// Attaches volumes.
    Client,
    /// Attaches volumes, and calls nodes directly, as `nbdctl replica` does.
    Admin,
    /// A replica process.
    Node,
    /// A load balancer with its own certificate.
    Balancer,
    /// A control API with its own certificate.
    Control,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum PolicyFlag {
    Allow,
    Require,
}

impl From<RoleFlag> for Role {
    fn from(role: RoleFlag) -> Self {
        match role {
            RoleFlag::Client => Self::Client,
            RoleFlag::Admin => Self::Admin,
            RoleFlag::Node => Self::Node,
            RoleFlag::Balancer => Self::Balancer,
            RoleFlag::Control => Self::Control,
        }
    }
}

impl From<PolicyFlag> for Mode {
    fn from(policy: PolicyFlag) -> Self {
        match policy {
            PolicyFlag::Allow => Self::Allow,
            PolicyFlag::Require => Self::Require,
        }
    }
}

fn days() -> clap::builder::RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(1..=i64::from(DAYS_MAX))
}

/// Parses the value of `--control`, and adds the default port.
fn control_url(text: &str) -> Result<String, String> {
    let address = text.strip_prefix("https://").ok_or("expected https://HOST:PORT")?;
    let address = address.trim_end_matches('/');
    let parsed = address.parse::<HostPort>();
    let parsed = parsed.or_else(|error| format!("{address}:443").parse().map_err(|_| error));
    parsed.map(|address| format!("https://{address}")).map_err(|error| error.to_string())
}
