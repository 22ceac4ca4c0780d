//! `nbdctl`: the command-line tool of Cinderblock.
//!
//! [`commands`] has the subcommands. They import the shared modules, and these import no command.
//!
//! Shared layers, each of which imports only earlier ones:
//! - `human` formats sizes, times and names.
//! - `failure` defines error messages and exit codes.
//! - `api` is the client of the control API.
//! - `output` prints tables and JSON.
//!
//! Helpers:
//! - `copying` has the flags, the display and the signals of the commands that copy.
//! - `help` lays out the pages of `--help`.
//! - `labels` parses and formats labels.
//! - `once` makes a request safe to repeat after a lost response.
//! - `revocation` waits until all processes refuse a certificate or token.
//! - `data_dir` opens the data directory of a stopped node.
//! - `nbd_address`, `size` and `snapshot_name` parse `--nbd`, `--size` and `VOLUME@NAME`.
//! - `user_dirs` finds the user's directories for state and certificates.

mod api;
mod commands;
mod copying;
mod data_dir;
mod failure;
mod help;
mod human;
mod labels;
mod local_socket;
mod nbd_address;
mod once;
mod output;
mod revocation;
mod shell;
mod size;
mod snapshot_name;
mod user_dirs;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use nbd_service::exit::parse_words;

use self::api::ApiFlags;
use self::commands::program::Service;
use self::commands::{
    aliases, attach, backup, balancer, ca, cluster, completions, df, disk, events, export, health,
    import, internal, invite, job, mirror, mount, node, notify, operation, probe, program, project,
    qemu_disk, qemu_migrate, recover, replica, repo, restore, session, setup, shard, snapshot,
    support_bundle, tls, token, top, up, volume,
};
use self::failure::{EXIT_CODES, Failure};

/// The text of `--version`, from the build script. `-V` omits the commit.
const LONG_VERSION: &str = env!("LONG_VERSION");

/// Manage Cinderblock, a replicated block store served over NBD.
#[derive(Debug, Parser)]
#[command(name = "nbdctl", version, arg_required_else_help = true, after_help = EXIT_CODES)]
#[command(long_version = LONG_VERSION)]
struct Args {
    #[command(flatten)]
    api_flags: ApiFlags,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a whole cluster on this machine, for a trial.
    #[command(after_help = up::HELP)]
    Up(Box<up::Args>),
    /// Create a cluster with TLS, on its first machine.
    #[command(after_help = setup::init::HELP)]
    Init(Box<setup::init::Args>),
    /// Join a cluster as a machine, client or admin, by invitation.
    #[command(after_help = setup::join::HELP)]
    Join(Box<setup::join::Args>),
    /// Undo `init` or `join` on this machine.
    #[command(after_help = setup::leave::HELP)]
    Leave(setup::leave::Args),
    /// Run one service, such as nbd-replica, nbd-lb or nbd-control.
    #[command(after_help = program::HELP)]
    Service(program::Args),
    /// Create, show, grow and delete volumes.
    #[command(after_help = volume::HELP, aliases = ["volumes", "vol", "vols"])]
    Volume(volume::Args),
    /// Take, list and delete snapshots of volumes.
    #[command(after_help = snapshot::HELP, aliases = ["snapshots", "snap"])]
    Snapshot(snapshot::Args),
    /// Show the clients of volumes, and disconnect clients.
    #[command(after_help = session::HELP, alias = "sessions")]
    Session(session::Args),
    /// Show and split shards, and move their replicas and leaders.
    #[command(after_help = shard::HELP, alias = "shards")]
    Shard(shard::Args),
    /// Show nodes, drain them for maintenance, and remove them.
    #[command(after_help = node::HELP, alias = "nodes")]
    Node(node::Args),
    /// Add, list and remove the disks of machines.
    #[command(after_help = disk::HELP, alias = "disks")]
    Disk(disk::Args),
    /// List the load balancers of the cluster.
    #[command(after_help = balancer::HELP, aliases = ["balancers", "lb"])]
    Balancer(balancer::Args),
    /// Configure self-healing and undelete; restart and upgrade.
    #[command(after_help = cluster::HELP)]
    Cluster(cluster::Args),
    /// Show which processes and clients use TLS.
    #[command(after_help = tls::HELP)]
    Tls(tls::Args),
    /// Watch and cancel long operations, such as copying a replica.
    #[command(after_help = operation::HELP, alias = "operations")]
    Operation(operation::Args),
    /// Show the health of the cluster.
    #[command(after_help = health::HELP, alias = "status")]
    Health(health::Args),
    /// Report problems by webhook, chat or mail.
    #[command(after_help = notify::HELP, alias = "notifications")]
    Notify(notify::Args),
    /// Show the activity of volumes and shards.
    #[command(after_help = top::HELP, alias = "stats")]
    Top(top::Args),
    /// Show past failures, repairs, backups and changes.
    #[command(after_help = events::HELP, alias = "event")]
    Events(events::Args),
    /// Show what uses the disk space, and when it will be full.
    #[command(after_help = df::HELP, alias = "capacity")]
    Df,
    /// Collect the state, metrics and logs of all nodes in a file.
    #[command(after_help = support_bundle::HELP)]
    SupportBundle(support_bundle::Args),
    /// Mount a volume, also at each boot; format it if it is blank.
    Mount(Box<mount::Args>),
    /// Unmount a volume or a backup, and no longer mount it at boot.
    #[command(alias = "unmount")]
    Umount(mount::umount::Args),
    /// Attach a volume as a block device of this machine.
    #[command(alias = "map")]
    Attach(Box<attach::AttachArgs>),
    /// Detach a block device.
    #[command(alias = "unmap")]
    Detach(attach::DetachArgs),
    /// Show the NBD block devices of this machine.
    #[command(aliases = ["device", "showmapped"])]
    Devices(attach::ListArgs),
    /// Give a volume to a virtual machine of qemu or libvirt.
    #[command(after_help = qemu_disk::HELP)]
    QemuDisk(qemu_disk::Args),
    /// Prepare libvirt's XML for a live migration.
    #[command(after_help = qemu_migrate::HELP)]
    QemuMigrate,
    /// Keep a standby copy of a volume in another cluster.
    Mirror(Box<mirror::Args>),
    /// Copy an image into a volume.
    Import(Box<import::Args>),
    /// Copy a volume into an image.
    Export(Box<export::Args>),
    /// Back up volumes now, into a repository or a directory.
    Backup(Box<backup::Args>),
    /// Restore volumes from a backup.
    Restore(Box<restore::Args>),
    /// Create, browse and maintain a repository of backups.
    #[command(after_help = repo::HELP, alias = "repository")]
    Repo(Box<repo::Args>),
    /// Let the cluster back up volumes on a schedule.
    #[command(after_help = job::HELP, alias = "jobs")]
    Job(job::Args),
    /// Revive shards that have lost their majority for good.
    #[command(after_help = recover::HELP)]
    Recover(recover::Args),
    /// Create, renew and revoke the certificates for TLS.
    #[command(after_help = ca::HELP)]
    Ca(Box<ca::Args>),
    /// Invite a machine, a client or an admin to the cluster.
    #[command(after_help = invite::HELP, aliases = ["invites", "invitation", "invitations"])]
    Invite(invite::Args),
    /// Create, list and remove tokens for the control API.
    #[command(after_help = token::HELP, alias = "tokens")]
    Token(token::Args),
    /// Set the quotas of projects, and show their use.
    #[command(after_help = project::HELP, aliases = ["projects", "quota"])]
    Project(project::Args),
    /// Show and change a shard's replicas while no control API runs.
    #[command(after_help = replica::HELP)]
    Replica(Box<replica::Args>),
    /// Run a proxy that gives several load balancers one address.
    #[command(after_help = "Example:\n  nbdctl balance --backends lb1:10809,lb2:10809")]
    Balance(Box<nbd_balance::Args>),
    /// Request a URL, for the health check of a container.
    #[command(after_help = probe::HELP)]
    Probe(probe::Args),
    /// Print completions for a shell.
    #[command(after_help = completions::HELP, alias = "completion")]
    Completions(completions::Args),
}

/// Commands that do not use the control API.
const WITHOUT_API: [&str; 10] = [
    "up",
    "init",
    "join",
    "leave",
    "service",
    "detach",
    "replica",
    "balance",
    "probe",
    "completions",
];

/// Builds the command line. The help shows the API flags only for commands that use the API.
fn command() -> clap::Command {
    let mut command = Args::command();
    let api_flags = command.get_arguments().filter(|arg| arg.is_global_set());
    // Drop the aliases, which could clash with options of these commands.
    let plain: Vec<clap::Arg> =
        api_flags.map(|arg| arg.clone().alias(None::<&'static str>)).collect();
    let hidden: Vec<clap::Arg> = plain.iter().map(|arg| arg.clone().hide(true)).collect();
    command = command.mut_subcommand("import", |command| command.args(&plain));
    for name in WITHOUT_API {
        command = command.mut_subcommand(name, |command| override_flags(command, &hidden));
    }
    // Of these flags, `devices`, `repo init` and some commands of `ca` use only those for output.
    let unused =
        |arg: &&clap::Arg| matches!(arg.get_id().as_str(), "server" | "token_file" | "tls");
    let unused: Vec<clap::Arg> = hidden.iter().filter(unused).cloned().collect();
    command = command.mut_subcommand("devices", |command| override_flags(command, &unused));
    command = command.mut_subcommand("disk", |parent| {
        parent.mut_subcommand("add", |command| override_flags(command, &hidden))
    });
    command = command.mut_subcommand("repo", |parent| {
        parent.mut_subcommand("init", |command| override_flags(command, &unused))
    });
    command.mut_subcommand("ca", |parent| {
        ca::LOCAL_COMMANDS.into_iter().fold(parent, |parent, name| {
            parent.mut_subcommand(name, |command| override_flags(command, &unused))
        })
    })
}

/// Overrides the global flags with `hidden` in a command and all its subcommands.
fn override_flags(command: clap::Command, hidden: &[clap::Arg]) -> clap::Command {
    // A command can have its own flag of the same name, such as `--tls`.
    let is_own = |flag: &&clap::Arg| command.get_arguments().any(|it| it.get_id() == flag.get_id());
    let hidden: Vec<clap::Arg> = hidden.iter().filter(|flag| !is_own(flag)).cloned().collect();
    command.args(&hidden).mut_subcommands(|nested| override_flags(nested, &hidden))
}

fn main() -> ExitCode {
    nbd_service::version::set(LONG_VERSION);
    let words: Vec<_> = std::env::args_os().collect();
    if let Some(service) = words.first().and_then(|called| Service::of_link(called)) {
        return service.main(words);
    }
    if internal::Command::is_called(&words) {
        let parsed = parse_words::<internal::Command>(internal::Command::command(), words);
        return parsed.map_or_else(|code| code, |command| exit_code(command.run()));
    }
    let line = command();
    if let Err(failure) = aliases::refuse_ambiguous(&line, &words) {
        return failure.report();
    }
    let words = aliases::normalize(&line, words);
    let Args { api_flags, command } = match parse_words::<Args>(help::arrange(line), words) {
        Ok(args) => args,
        Err(code) => return code,
    };
    let done = match command {
        Command::Up(args) => return without_api(&api_flags, || exit_code(up::run(*args))),
        Command::Init(args) => {
            return without_api(&api_flags, || exit_code(setup::init::run(&args)));
        }
        Command::Join(args) => {
            return without_api(&api_flags, || exit_code(setup::join::run(&args)));
        }
        Command::Leave(args) => {
            return without_api(&api_flags, || exit_code(setup::leave::run(&args)));
        }
        Command::Service(args) => return without_api(&api_flags, || program::run(args)),
        Command::Replica(args) => {
            let api_flags = api_flags.with_tls(None);
            return without_api(&api_flags, || exit_code(replica::run(*args)));
        }
        Command::Attach(args) => return exit_code(attach::attach(*args, &api_flags)),
        Command::Detach(args) => {
            return without_api(&api_flags, || exit_code(attach::detach(&args)));
        }
        Command::Mount(args) => mount::run(&args, &api_flags),
        Command::Umount(args) => mount::umount::run(&args, &api_flags),
        Command::Devices(args) => attach::list(&args, &api_flags),
        Command::QemuDisk(args) => qemu_disk::run(args, &api_flags),
        Command::QemuMigrate => qemu_migrate::run(&api_flags),
        Command::Mirror(args) => mirror::run(&args, &api_flags),
        Command::Import(args) => import::run(*args, &api_flags),
        Command::Export(args) => export::run(*args, &api_flags),
        Command::Backup(args) => backup::run(*args, &api_flags),
        Command::Restore(args) => restore::run(&args, &api_flags),
        Command::Repo(args) => repo::run(&args, &api_flags),
        Command::Job(args) => job::run(args, &api_flags),
        Command::Recover(args) => recover::run(&args, &api_flags),
        Command::Ca(args) => ca::run(&args, &api_flags),
        Command::Invite(args) => invite::run(args, &api_flags),
        Command::Token(args) => token::run(args, &api_flags),
        Command::Project(args) => project::run(args, &api_flags),
        Command::Balance(args) => {
            let api_flags = api_flags.with_tls(None);
            return without_api(&api_flags, || exit_code(nbd_balance::program::run(*args)));
        }
        Command::Probe(args) => {
            return without_api(&api_flags.with_tls(None), || exit_code(probe::run(&args)));
        }
        Command::Completions(args) => {
            return without_api(&api_flags, || exit_code(completions::run(&args)));
        }
        Command::Volume(args) => volume::run(args, &api_flags),
        Command::Snapshot(args) => snapshot::run(args, &api_flags),
        Command::Session(args) => session::run(args, &api_flags),
        Command::Shard(args) => shard::run(args, &api_flags),
        Command::Balancer(args) => balancer::run(&args, &api_flags),
        Command::Node(args) => node::run(args, &api_flags),
        Command::Disk(args) => disk::run(args, &api_flags),
        Command::Cluster(args) => cluster::run(args, &api_flags),
        Command::Tls(args) => tls::run(&args, &api_flags),
        Command::Operation(args) => operation::run(args, &api_flags),
        Command::Health(args) => health::run(args, &api_flags),
        Command::Notify(args) => notify::run(args, &api_flags),
        Command::Events(args) => events::run(&args, &api_flags),
        Command::Df => df::run(&api_flags),
        Command::SupportBundle(args) => support_bundle::run(&args, &api_flags),
        Command::Top(args) => top::run(&args, &api_flags),
    };
    exit_code(done)
}

fn exit_code(done: Result<(), impl Into<Failure>>) -> ExitCode {
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.into().report(),
    }
}

/// Runs a command that does not use the control API, and rejects any API flag.
fn without_api(api_flags: &ApiFlags, run: impl FnOnce() -> ExitCode) -> ExitCode {
    match api_flags.first_set() {
        None => run(),
        Some(flag) => {
            Failure::usage(format!("this command does not use the control API; remove {flag}"))
                .report()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        command().debug_assert();
    }

    #[test]
    fn help_shows_api_flags_only_for_api_commands() {
        let help = |path: &[&str]| {
            let words = ["nbdctl"].iter().chain(path).chain(&["--help"]);
            help::arrange(command()).try_get_matches_from(words).unwrap_err().to_string()
        };
        for asks in [&["volume", "list"][..], &["top"], &["operation", "watch"], &[]] {
            assert!(help(asks).contains("--server"), "{asks:?}");
        }
        assert!(help(&["replica", "list"]).contains("--tls <DIR>"));
        for does_not in [
            &["up"][..],
            &["replica"],
            &["probe"],
            &["balance"],
            &["replica", "list"],
            &["completions"],
        ] {
            assert!(!help(does_not).contains("--server"), "{does_not:?}");
        }
    }

    #[test]
    fn both_spellings_of_a_flag_mean_the_same() {
        let parsed = |line: String| {
            let words = line.split(' ').map(Into::into).collect();
            format!("{:?}", parse_words::<Args>(command(), words).unwrap())
        };
        for (line, flags) in [
            ("replica list", ["--cluster=a", "--cluster-name=a"]),
            ("cluster upgrade", ["--check", "--dry-run"]),
            ("backup dir", ["--label=a=b", "--selector=a=b"]),
            ("restore dir", ["--label=a=b", "--selector=a=b"]),
            ("job add a --repo=r --every=1h", ["--label=a=b", "--selector=a=b"]),
            ("volume restore --repo=r", ["--label=a=b", "--selector=a=b"]),
        ] {
            let [old, new] = flags.map(|flag| parsed(format!("nbdctl {line} {flag}")));
            assert_eq!(old, new);
        }
        assert!(parsed("nbdctl volume flatten a --wait".to_owned()).contains("no_wait: false"));
    }
}
