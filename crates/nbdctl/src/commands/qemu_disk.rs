//! `nbdctl qemu-disk`: prints the settings with which a virtual machine uses a volume safely.
//!
//! qemu sends the same export name at each reconnect. With `,resume` in this name, a machine that
//! has lost its volume cannot overwrite the data of the next writer.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use nbd_attach::{DialError, Error, Migration, Target, WriterId};
use nbd_copy::volume_ref;
use nbd_model::writer::WriterRefusal;
use nbd_proto::ExportName;
use nbd_service::{HostPort, HumanDuration, stderr};
use nbd_socket::{GROUP, SYSTEM_PATH};

use crate::api::{ApiFlags, Settings};
use crate::failure::{CONFLICT, FAILED, Failure};
use crate::nbd_address::{NbdServer, block_on};
use crate::output::CommandContext;
use crate::{local_socket, shell};

pub(crate) const HELP: &str = "\
Each call makes a new writer ID, and the output of earlier calls stops working. Give the output to
only one virtual machine. The exit code is 2 if the volume is missing, and 3 if it has a writer.
With --incoming, a running machine keeps the volume until the new one writes.

Examples:
  nbdctl qemu-disk vm1 -- qemu-system-x86_64 -m 2G
  nbdctl qemu-disk vm1-data --libvirt --migratable --target vdb > disk.xml";

/// Flags of `nbdctl qemu-disk`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The name of an existing volume.
    volume: ExportName,

    /// Print a disk element for libvirt, in place of options for qemu.
    #[arg(long)]
    libvirt: bool,

    /// Let the virtual machine move to another host while it runs.
    #[arg(long)]
    migratable: bool,

    /// Print the disk for the target of a live migration. Its first write takes the volume from a
    /// migratable writer. The disk is itself migratable.
    #[arg(long)]
    incoming: bool,

    /// The NBD address of a load balancer. Of a list, qemu gets the nearest one. Default: the local
    /// socket of `init` or `join`, else `nbd` of the configuration file, else 127.0.0.1:10809.
    #[arg(long, env = "NBDCTL_NBD", value_name = "ADDR")]
    #[arg(value_parser = NbdServer::parse, value_delimiter = ',')]
    nbd: Vec<NbdServer>,

    /// The name of the disk in qemu or libvirt. Each disk of a machine needs its own.
    #[arg(long, default_value = "vda", value_name = "vdX", value_parser = disk_name)]
    target: String,

    /// How long requests wait for a new connection. Then the virtual machine pauses.
    #[arg(long, default_value = "10m", value_name = "TIME", value_parser = seconds)]
    reconnect_delay: u32,

    /// How long to wait for another writer to lose the volume.
    #[arg(long, default_value = "2s", value_name = "TIME")]
    retry_for: HumanDuration,

    /// Run this command with the options added, instead of printing them. Each start then has its
    /// own writer ID.
    #[arg(last = true, value_name = "QEMU", conflicts_with = "libvirt")]
    command: Vec<OsString>,
}

#[derive(Debug)]
struct Disk<'a> {
    name: &'a str,
    route: Route<'a>,
    export: &'a str,
    reconnect_seconds: u32,
}

/// How qemu reaches the cluster.
#[derive(Debug, Clone, Copy)]
enum Route<'a> {
    /// Through a forwarder, which has the addresses and the certificate.
    Socket(&'a Path),
    /// qemu keeps this address, and the certificate of this TLS directory.
    Server(&'a HostPort, Option<&'a Path>),
}

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    if args.volume.as_str().contains('@') {
        let failure = Failure::usage("qemu-disk needs the name of a volume, without @");
        return Err(failure.hint("for a snapshot, make a clone with `nbdctl volume clone`"));
    }
    let is_direct = !args.nbd.is_empty() || api_flags.names_tls();
    let servers = if args.nbd.is_empty() { NbdServer::configured(api_flags)? } else { args.nbd };
    let settings = Settings::load(&NbdServer::complete(&servers, api_flags)?)?;
    let tls = settings.tls.map(std::path::absolute).transpose();
    let tls = tls.context("find the TLS directory")?;
    let may_forward = !is_direct && settings.nbd.is_some();
    let socket = local_socket::path_for(&settings.config);
    let has_socket = may_forward && local_socket::answers(&socket);
    let all = NbdServer::all(&servers, tls.as_deref())?;
    // A reader gets an answer even while another writer has the volume.
    let reader = format!("{}@ro", args.volume).parse().unwrap_or_else(|_| args.volume.clone());
    let server = block_on(all.nearest(&reader, Duration::MAX))?;
    let mut out = CommandContext::new(api_flags)?.out;
    let target = Target {
        volume: volume_ref::volume_name(&args.volume).to_owned(),
        writer_id: WriterId::random(),
        read_only: false,
        snapshot: None,
        servers: vec![server.to_string()],
        follows_cluster: false,
        preference: nbd_attach::Preference::IN_ORDER,
        migration: match (args.incoming, args.migratable) {
            (true, _) => Migration::Incoming,
            (false, true) => Migration::Migratable,
            (false, false) => Migration::Off,
        },
        tls,
    };
    let (export, tls) = (export_name(&target), target.tls.clone());
    let (name, reconnect_seconds) = (&*args.target, args.reconnect_delay);
    let disk = |route| Disk { name, route, export: &export, reconnect_seconds };
    let route =
        if has_socket { Route::Socket(&socket) } else { Route::Server(server, tls.as_deref()) };
    // An error in the text must come first, because the new writer ID ends the old one.
    let text =
        if args.libvirt { disk(route).xml()? } else { shell::line(&disk(route).options()?) + "\n" };
    let start_private = || {
        let servers = servers.iter().map(ToString::to_string).collect();
        let started = local_socket::start_private(
            &Target { servers, ..target.clone() },
            settings.nat_address,
        );
        started.inspect_err(|error| stderr::print_line(&format!("warning: {error:#}"))).ok()
    };
    let is_private = may_forward && !has_socket && args.command.first().is_some_and(is_qemu);
    let private = is_private.then(start_private).flatten();
    register(&target, args.retry_for.get())?;
    let route = private.as_deref().map_or(route, Route::Socket);
    if let Route::Server(..) = route {
        if servers.len() > 1 {
            stderr::print_line(&format!(
                "warning: qemu takes one address, so it uses only {server}"
            ));
        }
        if may_forward && settings.is_nbd_learnt {
            stderr::print_line(&hint_without_socket(&socket));
        }
    }
    route.libvirt_setup().filter(|_| args.libvirt).iter().for_each(|it| stderr::print_line(it));
    let Some((program, words)) = args.command.split_first() else { return out.print(&text) };
    let error = Command::new(program).args(words).args(disk(route).options()?).exec();
    Err(Failure::new(FAILED, format!("cannot run {}: {error}", Path::new(program).display())))
}

/// Another program may start qemu later, elsewhere, or as a user who cannot reach the socket.
fn is_qemu(program: &OsString) -> bool {
    let name = Path::new(program).file_name().unwrap_or_default().to_string_lossy();
    name.starts_with("qemu-") || name == "kvm"
}

fn hint_without_socket(socket: &Path) -> String {
    let remedy = if socket == Path::new(SYSTEM_PATH) {
        "run `systemctl enable --now nbd-socket.socket`, and repeat this command as root"
    } else {
        "let this command start qemu, with `-- qemu-system-x86_64 ...`"
    };
    format!("hint: for a disk that outlasts its server and its certificate, {remedy}")
}

/// The name under which qemu attaches, once the writer ID is registered.
pub(super) fn export_name(target: &Target) -> String {
    format!("{}@single:{},resume", target.volume, target.writer_id)
}

pub(super) fn register(target: &Target, retry_for: Duration) -> Result<(), Failure> {
    block_on(target.register_writer(retry_for))?.map_err(|error| match &error {
        Error::Dial(dial) if dial.writer_refusal() == Some(WriterRefusal::NoFollowers) => {
            Failure::new(CONFLICT, error.to_string())
                .hint("restart the virtual machine once with `nbdctl qemu-disk --migratable`")
        }
        // The usual hints advise a fence, which would stop the running virtual machine.
        Error::Dial(DialError::Refused(_)) if target.migration == Migration::Incoming => {
            Failure::new(CONFLICT, error.to_string())
        }
        _ => error.into(),
    })
}

impl Route<'_> {
    /// What libvirt needs beside the disk.
    fn libvirt_setup(self) -> Option<String> {
        match self {
            Self::Socket(path) if path == Path::new(SYSTEM_PATH) => Some(format!(
                "qemu's user must be in the group {GROUP}: run `usermod -aG {GROUP} libvirt-qemu` \
                 once on each host"
            )),
            Self::Socket(path) => Some(format!(
                "only the owner of {} can open it: run qemu as that user, or add --nbd",
                path.display()
            )),
            Self::Server(_, tls) => tls.map(|tls| {
                format!("set nbd_tls_x509_cert_dir in libvirt's qemu.conf to {}", tls.display())
            }),
        }
    }
}

impl Disk<'_> {
    fn options(&self) -> Result<Vec<String>, Failure> {
        let Self { name, reconnect_seconds, .. } = self;
        let server = match self.route {
            Route::Socket(path) => format!("unix,server.path={}", option_value(text_of(path)?)),
            Route::Server(at, _) => {
                format!("inet,server.host={},server.port={}", host_of(at), at.port())
            }
        };
        let mut blockdev = format!(
            "driver=nbd,node-name={name},server.type={server},export={},\
             reconnect-delay={reconnect_seconds},discard=unmap",
            option_value(self.export)
        );
        let mut words = Vec::new();
        if let Route::Server(_, Some(tls)) = self.route {
            let tls = option_value(text_of(tls)?);
            let object = format!("tls-creds-x509,id={name}-tls,endpoint=client,dir={tls}");
            words.extend(["-object".to_owned(), object]);
            blockdev = format!("{blockdev},tls-creds={name}-tls");
        }
        let device = format!("virtio-blk-pci,drive={name},werror=stop,rerror=stop");
        words.extend(["-blockdev".to_owned(), blockdev, "-device".to_owned(), device]);
        Ok(words)
    }

    fn xml(&self) -> Result<String, Failure> {
        let Self { name, reconnect_seconds, .. } = self;
        let export = xml_value(self.export)?;
        let host = match self.route {
            Route::Socket(path) => {
                format!("transport='unix' socket='{}'", xml_value(text_of(path)?)?)
            }
            Route::Server(at, _) => format!("name='{}' port='{}'", host_of(at), at.port()),
        };
        let tls = if matches!(self.route, Route::Server(_, Some(_))) { " tls='yes'" } else { "" };
        Ok(format!(
            "\
<disk type='network' device='disk'>
  <target dev='{name}' bus='virtio'/>
  <driver name='qemu' type='raw' discard='unmap' error_policy='stop' rerror_policy='stop'/>
  <source protocol='nbd' name='{export}'{tls}>
    <host {host}/>
    <reconnect delay='{reconnect_seconds}'/>
  </source>
</disk>
"
        ))
    }
}

/// qemu and libvirt take an IPv6 address without brackets.
fn host_of(server: &HostPort) -> &str {
    server.host().trim_matches(['[', ']'])
}

fn text_of(path: &Path) -> Result<&str, Failure> {
    path.to_str()
        .ok_or_else(|| Failure::usage(format!("{} is not UTF-8; rename it", path.display())))
}

/// In an option of qemu, a single comma ends the value.
fn option_value(text: &str) -> String {
    text.replace(',', ",,")
}

/// The value of an attribute, in printable ASCII.
pub(super) fn xml_value(text: &str) -> Result<String, Failure> {
    let escape = |c: char| match c {
        ' '..='~' if !"&<>'\"".contains(c) => Ok(c.to_string()),
        '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'.. => Ok(format!("&#{};", u32::from(c))),
        _ => Err(Failure::usage(format!(
            "XML cannot contain the character {} of this name; use a clone with another name",
            c.escape_unicode()
        ))),
    };
    text.chars().map(escape).collect()
}

fn disk_name(text: &str) -> Result<String, &'static str> {
    match text.strip_prefix("vd").map(str::as_bytes) {
        Some([b'a'..=b'z'] | [b'a'..=b'z', b'a'..=b'z']) => Ok(text.to_owned()),
        _ => Err("use a name from vda to vdzz"),
    }
}

fn seconds(text: &str) -> Result<u32, String> {
    let time = text.parse::<HumanDuration>().map_err(|error| error.to_string())?;
    let seconds = u32::try_from(time.get().as_secs()).unwrap_or(u32::MAX);
    (seconds > 0).then_some(seconds).ok_or_else(|| "use at least 1s".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text_in_xml() {
        let server = "[::1]:7".parse().unwrap();
        let route = Route::Server(&server, Some(Path::new("/tls")));
        let disk = Disk { name: "vdb", route, export: "a'<&\né,b", reconnect_seconds: 9 };
        let source = "
  <source protocol='nbd' name='a&#39;&#60;&#38;&#10;&#233;,b' tls='yes'>
    <host name='::1' port='7'/>
    <reconnect delay='9'/>";
        let xml = disk.xml().unwrap();
        assert!(xml.contains(source), "{xml}");
        let local = Disk { route: Route::Socket(Path::new("/a'b,c")), ..disk };
        assert!(local.xml().unwrap().contains("<host transport='unix' socket='/a&#39;b,c'/>"));
        assert!(local.options().unwrap()[1].contains("server.type=unix,server.path=/a'b,,c,"));
        for export in ["\x1b", "\u{ffff}"] {
            assert!(Disk { export, ..disk }.xml().is_err(), "{export:?}");
        }
    }

    #[test]
    fn flags_have_the_forms_that_qemu_takes() {
        assert!(["vda", "vdzz"].iter().all(|name| disk_name(name).is_ok()));
        assert!(["", "vd", "sda", "vd1", "vda,x"].iter().all(|name| disk_name(name).is_err()));
        assert_eq!((seconds("10m"), seconds("500ms").ok()), (Ok(600), None));
    }
}
