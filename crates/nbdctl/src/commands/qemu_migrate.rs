//! `nbdctl qemu-migrate`: gives each disk in a domain's XML a writer ID for the target host.

mod domain;

use std::io::{self, IsTerminal as _, Read as _};
use std::path::Path;
use std::time::Duration;

use nbd_attach::{Error, Migration, Target, WriterId};
use nbd_client::Address;
use nbd_copy::volume_ref::TLS_HINT;
use nbd_model::writer::Place;
use nbd_service::stderr;

use super::qemu_disk::{export_name, register, xml_value};
use crate::api::{ApiFlags, Settings};
use crate::failure::{CONFLICT, Failure};
use crate::nbd_address::{NbdServer, block_on};
use crate::output::CommandContext;
use crate::{human, local_socket};

pub(crate) const HELP: &str = "\
Reads the XML of a running virtual machine from the standard input. Each disk from `nbdctl qemu-disk
--migratable` gets an incoming writer ID at the server that it names. All other text stays as it is.
Use only the latest output. The exit code is 2 if a volume is missing, and 3 if a disk cannot move.

Examples:
  virsh dumpxml vm1 --migratable | nbdctl qemu-migrate > b.xml
  virsh migrate --live vm1 qemu+ssh://b/system --xml b.xml \\
    --persistent --persistent-xml b.xml --undefinesource";

const INPUT_HINT: &str = "run `virsh dumpxml NAME --migratable | nbdctl qemu-migrate`";

/// libvirt's protocol carries no longer string.
const INPUT_BYTES_MAX: u64 = 4 << 20;

/// As in `qemu-disk`. A longer wait would also delay each refusal.
const RETRY_FOR: Duration = Duration::from_secs(2);

pub(crate) fn run(api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut out = CommandContext::new(api_flags)?.out;
    let Settings { tls, config, .. } = Settings::load(api_flags)?;
    let refuse = |why: String| Failure::usage(why).hint(INPUT_HINT);
    let mut xml = read_input().map_err(refuse)?;
    let disks = domain::disks(&xml).map_err(refuse)?;
    if disks.is_empty() {
        stderr::print_line("warning: no disk has a writer ID, so the XML is unchanged");
    }
    if tls.is_none() && disks.iter().any(|disk| disk.uses_tls) {
        return Err(
            Failure::usage("a disk uses TLS, and nbdctl has no certificates").hint(TLS_HINT)
        );
    }
    let mut targets = Vec::new();
    // The last disk comes first, so that a replacement does not move the remaining ones.
    for disk in disks.into_iter().rev() {
        let (servers, uses_tls) = match disk.server {
            Address::Tcp(server) => (vec![server], disk.uses_tls),
            Address::Unix(socket) => (servers_behind(&socket, &config, api_flags)?, true),
        };
        let source = Target {
            volume: disk.volume,
            writer_id: disk.writer_id,
            read_only: false,
            snapshot: None,
            servers,
            follows_cluster: false,
            preference: nbd_attach::Preference::IN_ORDER,
            migration: Migration::Migratable,
            tls: tls.clone().filter(|_| uses_tls),
        };
        check_source(&source).map_err(|failure| with_volume(failure, &source))?;
        let target =
            Target { writer_id: WriterId::random(), migration: Migration::Incoming, ..source };
        xml.replace_range(disk.export, &xml_value(&export_name(&target))?);
        targets.push(target);
    }
    for target in &targets {
        register(target, RETRY_FOR).map_err(|failure| with_volume(failure, target))?;
    }
    out.print(&xml)
}

/// The servers of the file `config`, which must belong to the socket.
fn servers_behind(socket: &Path, config: &Path, flags: &ApiFlags) -> Result<Vec<String>, Failure> {
    if socket != local_socket::path_for(config) {
        let (socket, config) = (human::visible(&socket.to_string_lossy()), config.display());
        return Err(Failure::usage(format!("a disk uses {socket}, which is not that of {config}"))
            .hint("run the command as root, or name the socket's nbdctl.toml with --config"));
    }
    Ok(NbdServer::configured(flags)?.iter().map(ToString::to_string).collect())
}

fn read_input() -> Result<String, String> {
    if io::stdin().is_terminal() {
        return Err("qemu-migrate needs XML on its standard input".to_owned());
    }
    let (mut input, mut bytes) = (io::stdin().take(INPUT_BYTES_MAX + 1), Vec::new());
    input.read_to_end(&mut bytes).map_err(|error| format!("read the standard input: {error}"))?;
    if input.limit() == 0 {
        return Err(format!("the XML is larger than {} MiB", INPUT_BYTES_MAX >> 20));
    }
    String::from_utf8(bytes).map_err(|_| "the XML is not UTF-8".to_owned())
}

/// A new ID would give a fenced machine its volume back, and would end the ID of a stopped one.
fn check_source(source: &Target) -> Result<(), Failure> {
    let why = match block_on(source.place())?.map_err(Error::Dial)? {
        Place::Last | Place::Followed => return Ok(()),
        Place::Released => "is not attached to its volume: start it first",
        Place::TakenOver | Place::None => {
            "has lost its volume: end it, and start it with a new output of `nbdctl qemu-disk`"
        }
    };
    Err(Failure::new(CONFLICT, format!("the virtual machine {why}")))
}

fn with_volume(failure: Failure, target: &Target) -> Failure {
    failure.note(format!("the disk's volume is {}", human::name(&target.volume)))
}
