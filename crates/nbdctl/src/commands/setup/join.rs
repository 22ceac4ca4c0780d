//! `nbdctl join`: uses an invitation, as a machine, client or admin.
//!
//! A member offers a new token to the cluster, because it may come from `invite --replace`. If the
//! cluster refuses it, a machine starts as it is, unless it is revoked.

use std::convert::Infallible;
use std::env;
use std::io::{self, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use nbd_api::enrolment::{Enrolled, InvitationKind, NewMachine};
use nbd_api_client::{EnrolError, enrol};
use nbd_ca::{Applicant, JoinToken};
use nbd_model::ClusterId;
use xxhash_rust::xxh3::xxh3_64;

use super::installation::Installation;
use super::layout::{self, Layout};
use super::machine::{Machine, MachineFlags};
use super::progress::{Progress, Stage};
use super::services::{Changes, Majority};
use super::{
    address, change, disks, files, first_start, moved_data, services, settings, standing, summary,
    systemd,
};
use crate::commands::up::{print_err, print_out};
use crate::data_dir::stored_map;
use crate::failure::{CONFLICT, Failure, NOT_ALLOWED, UNAVAILABLE};

pub(crate) const HELP: &str = "\
`nbdctl init` and `nbdctl invite` print the token. The command can be repeated: on a machine that is
set up, it starts the services. Without a token, it also applies all new flags. Without the package,
it installs this program and its units in /usr/local. `nbdctl leave` undoes the setup.

Examples:
  nbdctl join cb1-...
  nbdctl join cb1-... --zone rack2 --data-dir /srv/nvme1 --data-dir /srv/nvme2
  nbdctl join - < token.txt
  nbdctl join --advertise 10.0.1.2 --peer 10.0.1.1";

/// Far more than a token with five of the longest host names.
const TOKEN_BYTES_MAX: u64 = 64 << 10;

/// Virtual machines often get the same address, each behind its own NAT.
const OWN_ADDRESS_HINT: &str = "the token has an address of this machine: on the inviting one, run \
    `nbdctl join --advertise ADDRESS` with an address that others reach, and invite again";

/// Flags of `nbdctl join`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The token of an invitation. `-` reads it from standard input, which hides it from `ps`.
    /// A machine that is set up needs none.
    token: Vec<String>,

    /// Keep all files in this directory. Needs neither root nor systemd. A machine then runs in the
    /// foreground.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    #[command(flatten)]
    machine: MachineFlags,
}

/// One run of the command.
struct Joining {
    token: JoinToken,
    /// See [`Progress::invitation`].
    invitation: String,
    cluster_id: String,
    layout: Layout,
    installation: Installation,
    /// Where the keys go.
    tls: PathBuf,
    /// The directories that did not exist before this run, innermost first.
    new_directories: Vec<PathBuf>,
    earlier: Option<Progress>,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    if args.token.is_empty() {
        return repeat(args);
    }
    let text = token_text(&args.token)?;
    let token = text.parse::<JoinToken>().map_err(|error| bad_token(error.to_string()))?;
    let cluster_id = ClusterId::from_bytes(&token.cluster_id)
        .ok_or_else(|| bad_token("the token names no cluster".to_owned()))?
        .to_string();
    let is_machine = token.kind == InvitationKind::Machine;
    if !is_machine && args.machine != MachineFlags::default() {
        return Err(Failure::usage("this token is for a client, which takes only --dir")
            .hint("remove the other flags, or get a token with `nbdctl invite machine`"));
    }
    if args.token != ["-"] {
        let Err(error) = hide_token(&args.token, &text);
        return Err(anyhow::Error::new(error)
            .context("cannot hide the token: use `join -`")
            .into());
    }
    let dir = args.dir.as_deref();
    let layout = if is_machine { Layout::of_machine(dir) } else { Layout::of_client(dir) }?;
    let mut earlier = Progress::load(&layout)?;
    if let Some(earlier) = &mut earlier {
        check_earlier(&layout, earlier, &cluster_id, is_machine)?;
        // The cluster would refuse such a disk, and with it the whole machine.
        if is_machine && earlier.stage >= Stage::Configured && earlier.former.is_none() {
            let _lock = Progress::lock(&layout, Some(earlier))?;
            disks::forget_removed(&layout, earlier)?;
        }
    }
    let tls = if is_machine { layout.tls() } else { layout.client_tls() };
    let missing = |path: &Path| {
        Vec::from_iter(path.ancestors().take_while(|it| !it.exists()).map(Path::to_owned))
    };
    let new_directories = [missing(&tls), missing(&layout.config)].concat();
    let installation = Installation::plan(&layout)?;
    let invitation = format!("{:016x}", xxh3_64(text.as_bytes()));
    let joining = Joining {
        token,
        invitation,
        cluster_id,
        layout,
        installation,
        tls,
        new_directories,
        earlier,
    };
    if is_machine { joining.add_machine(&args.machine) } else { joining.add_client() }
}

fn repeat(args: &Args) -> Result<(), Failure> {
    let layout = Layout::of_machine(args.dir.as_deref());
    let earlier = layout.as_ref().ok().map(Progress::load).transpose()?.flatten();
    match earlier.filter(|it| it.stage >= Stage::Configured && it.machine.is_some()) {
        Some(progress) => services::repeat(&layout?, &args.machine, &progress, Changes::All),
        None => Err(Failure::usage("no machine is set up here, so the command needs a token")
            .hint("`nbdctl invite` prints one; on a machine that is set up, use sudo or --dir")),
    }
}

impl Joining {
    fn add_machine(&self, flags: &MachineFlags) -> Result<(), Failure> {
        let layout = &self.layout;
        let known = self.earlier.as_ref().and_then(|earlier| earlier.machine.as_ref());
        let (machine, new_dirs) =
            flags.resolve(layout, self.earlier.as_ref(), &self.token.addresses)?;
        let is_configured = self.earlier.as_ref().is_some_and(|it| it.stage >= Stage::Configured);
        if !is_configured || self.certified_by_token().is_none() {
            machine.check_encryption(layout)?;
            // Without a map, only this machine's own first start can have left a node's files.
            let is_checkable = known.is_some() || machine.stored_map().is_some();
            machine.check_data(is_checkable.then_some(&self.cluster_id))?;
            let moves = known.filter(|_| is_configured).map(|it| moved_data::moves(it, &machine));
            for node in machine.nodes() {
                let moved = moves.iter().flatten().find(|(_, new)| *new == node);
                match moved.zip(self.earlier.as_ref()) {
                    Some(((old, _), progress)) if node.identity().is_some() => {
                        moved_data::check(layout, old, &node, progress)?;
                    }
                    _ => moved_data::check_not_left(&node)?,
                }
            }
        }
        machine.check_ports(known)?;
        disks::plan(layout, &machine, Some(&self.cluster_id), &new_dirs)?;

        let _lock = Progress::lock(layout, self.earlier.as_ref())?;
        let mut progress = self.certify(Some(&machine))?;
        if progress.stage >= Stage::Configured {
            let (peers, changes) = (&flags.peers, Changes::AddressAndData);
            return services::start_again(layout, &machine, &new_dirs, peers, progress, changes);
        }
        change::begin(layout, &machine, &flags.peers, &mut progress)?;
        change::certify(layout, &progress)?;
        progress.former = None;
        if layout.uses_systemd() && known.is_some() {
            systemd::stop_machine(&machine)?;
        }
        let has_data = machine.stored_map().is_some();
        let mut moves = known.map(|known| moved_data::moves(known, &machine)).unwrap_or_default();
        moves.retain(|(_, new)| stored_map(&new.data_dir).is_some());
        first_start::register_all(layout, &machine, &progress)?;
        settings::write_services(layout, &machine, &progress)?;
        moves.iter().try_for_each(|(old, new)| moved_data::mark_left(old, new))?;
        progress.save(layout, Stage::Configured)?;
        let majority = if has_data { Majority::MayBeMissing } else { Majority::Expected };
        services::start(layout, progress, &new_dirs, majority)
    }

    fn add_client(&self) -> Result<(), Failure> {
        let layout = &self.layout;
        let _lock = Progress::lock(layout, self.earlier.as_ref())?;
        let mut progress = self.certify(None)?;
        let is_new = progress.stage < Stage::Finished;
        if layout.uses_systemd() {
            let units = ["nbd-attach".to_owned()];
            if is_new {
                // Only a new sandbox lets the service write into the new directory.
                systemd::systemctl(&["try-restart"], &units)?;
            }
            systemd::enable(&units)?;
            if is_new {
                systemd::enable_socket();
            }
        }
        if is_new {
            progress.save(layout, Stage::Finished)?;
        }
        print_out(&summary::of_client(layout, self.token.kind, &progress));
        Ok(())
    }

    fn certified(&self) -> Option<&Progress> {
        self.earlier.as_ref().filter(|earlier| earlier.stage >= Stage::Certified)
    }

    fn certified_by_token(&self) -> Option<&Progress> {
        self.certified().filter(|earlier| earlier.invitation.as_ref() == Some(&self.invitation))
    }

    /// Gets certificates, or keeps those of an earlier run.
    fn certify(&self, machine: Option<&Machine>) -> Result<Progress, Failure> {
        let progress =
            self.certified_by_token().cloned().map_or_else(|| self.apply(machine), Ok)?;
        self.installation.complete()?;
        if progress.stage == Stage::Certified {
            Applicant::finish(&self.tls)?;
        }
        Ok(progress)
    }

    /// The keys are on disk before the request, so a repeat costs no further use of the invitation.
    fn apply(&self, machine: Option<&Machine>) -> Result<Progress, Failure> {
        files::create_directory(&self.tls, 0o700)?;
        let applicant = Applicant::open(&self.tls, self.token.kind)?;
        let application = machine.map(|machine| NewMachine {
            data_directory: machine.main_node().identity().map(|it| format!("{:x}", it.directory)),
            ..machine.application()
        });
        let enrolled = match enrol(&self.token, applicant.requests(), application.clone()) {
            Ok(enrolled) => enrolled,
            Err(error) => return self.refused(error, machine),
        };
        // Only now, so that a refused join installs nothing.
        self.installation.complete()?;
        self.layout.create_tls(&self.tls)?;
        let mut progress = self.progress(&enrolled, machine);
        progress.save(&self.layout, Stage::Claimed)?;
        applicant.install(&enrolled, application.as_ref())?;
        settings::write_access(&self.layout, machine, Some(&enrolled))?;
        progress.save(&self.layout, Stage::Certified)?;
        Ok(progress)
    }

    fn progress(&self, enrolled: &Enrolled, machine: Option<&Machine>) -> Progress {
        let own = Vec::from_iter(machine.into_iter().flat_map(Machine::nodes).map(|it| it.grpc()));
        let nodes = enrolled.machine.iter().flat_map(|grant| &grant.nodes);
        Progress {
            stage: Stage::Claimed,
            cluster: enrolled.cluster.clone(),
            cluster_id: Some(self.cluster_id.clone()),
            invitation: Some(self.invitation.clone()),
            name: enrolled.name.clone(),
            nodes: nodes.filter(|address| !own.contains(address)).cloned().collect(),
            machine: machine.cloned(),
            first_data_dir: None,
            former_dirs: self.earlier.iter().flat_map(|it| it.former_dirs.clone()).collect(),
            former: None,
            has_new_ca: false,
            may_delete_data: false,
        }
    }

    fn refused(&self, error: EnrolError, machine: Option<&Machine>) -> Result<Progress, Failure> {
        let is_taken = matches!(error, EnrolError::NameTaken(_));
        let failure = match error {
            EnrolError::Denied(why) => Failure::new(NOT_ALLOWED, why),
            EnrolError::Conflict(why) | EnrolError::NameTaken(why) => Failure::new(CONFLICT, why),
            EnrolError::Unavailable(why) if address::are_own(&self.token.addresses) => {
                Failure::new(UNAVAILABLE, why).hint(OWN_ADDRESS_HINT)
            }
            EnrolError::Unavailable(why) => Failure::new(UNAVAILABLE, why),
            EnrolError::Invalid(why) => Failure::usage(why),
        };
        // The cluster may have recorded the keys of an earlier run, or of one without an answer.
        if failure.code() != UNAVAILABLE && !self.new_directories.is_empty() {
            Applicant::finish(&self.tls)?;
            // A directory stays if another program has put a file into it.
            for directory in &self.new_directories {
                files::remove_if_empty(directory);
            }
        }
        // Without an answer, the cluster may have revoked the present certificates. But a new
        // address may be the very reason that no machine answers.
        let has_moved = |known: &Machine| machine.is_some_and(|it| it.host != known.host);
        let may_start = |it: &&Progress| {
            it.machine.as_ref().is_some_and(|it| failure.code() != UNAVAILABLE || has_moved(it))
        };
        let Some(earlier) = self.certified().filter(may_start) else { return Err(failure) };
        let name = &earlier.name;
        let is_revoked = |it| standing::is_revoked(&self.layout, it, &self.token.addresses);
        if earlier.machine.as_ref().is_some_and(is_revoked) {
            return Err(failure);
        }
        let kept = format!("{name} has joined before, and keeps its certificates");
        // The machine itself holds the name, so nothing is wrong.
        let is_own = is_taken && machine.is_some_and(|it| it.application().name == *name);
        print_err(&if is_own {
            format!("note: {kept}")
        } else {
            format!("warning: {kept}: {failure}")
        });
        Ok(earlier.clone())
    }
}

fn check_earlier(
    layout: &Layout,
    earlier: &Progress,
    cluster_id: &str,
    is_machine: bool,
) -> Result<(), Failure> {
    if earlier.cluster_id.as_deref() != Some(cluster_id) {
        return Err(layout::other_cluster(&Progress::path(layout)));
    }
    let (role, other_way) = match (earlier.machine.is_some(), is_machine) {
        (true, false) => ("a machine", ", or add --dir DIR to keep a client beside it"),
        (false, true) => ("a client", ""),
        _ => return Ok(()),
    };
    let message = format!("{} is already {role} of cluster {}", earlier.name, earlier.cluster);
    Err(Failure::new(CONFLICT, message).hint(format!("run `nbdctl leave` first{other_way}")))
}

/// The token without white space. A shell splits a token that a mail program has wrapped.
fn token_text(words: &[String]) -> Result<String, Failure> {
    let mut text = words.concat();
    if text == "-" {
        text = io::read_to_string(io::stdin().take(TOKEN_BYTES_MAX))
            .map_err(|error| bad_token(format!("cannot read the token: {error}")))?;
    }
    Ok(text.split_whitespace().collect())
}

/// Continues as `join -`. Other users can read the arguments, and a machine may run for months.
fn hide_token(words: &[String], text: &str) -> io::Result<Infallible> {
    let mut arguments = Vec::from_iter(env::args_os());
    for (index, word) in words.iter().enumerate() {
        if let Some(at) = arguments.iter().rposition(|it| it == word.as_str()) {
            arguments.splice(at..=at, (index == 0).then(|| "-".into()));
        }
    }
    // A valid token fits into the buffer of a pipe.
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(text.as_bytes())?;
    drop(writer);
    Err(Command::new(env::current_exe()?)
        .arg0(arguments.remove(0))
        .args(arguments)
        .stdin(reader)
        .exec())
}

fn bad_token(problem: String) -> Failure {
    Failure::usage(problem).hint("copy the whole token, or get a new one with `nbdctl invite`")
}
