//! Command lines of `nbd-client`, for `--print` and for devices without a writer ID.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use nbd_attach::{Device, SYS_BLOCK};
use nbd_proto::ExportName;
use nbd_service::HostPort;
use nbd_tls::files::{CA_CERT, CLIENT_CERT, CLIENT_KEY};

use super::nbd_client::NameForm;
use super::{AttachArgs, kernel_blocker};
use crate::shell::{self, find_program};

const NBD_CLIENT: &str = "nbd-client";

/// The connections of `nbd-client`, unless `--connections` is given.
const CONNECTIONS: u32 = 4;

/// The kernel's request timeout in seconds. With several connections, the default is 30 s. A
/// cluster without a majority can pause for longer and then recover.
const TIMEOUT_S: u32 = 600;

/// An `nbd-client` command, and the reason why it cannot run here, if any.
#[derive(Debug)]
pub(super) struct ClientCommand {
    pub(super) device: Device,
    /// One command for each form of device name to try, the most likely first.
    commands: Vec<Vec<String>>,
    blocker: Option<String>,
}

impl ClientCommand {
    /// The command that attaches `volume`.
    ///
    /// - `-block-size`: 512 by default, because partition tables of images use this sector size.
    /// - `-connections`: safe, because the cluster keeps all connections consistent.
    /// - `-timeout`: see [`TIMEOUT_S`].
    /// - `-persist`: asks for reconnects, which most versions do not perform.
    pub(super) fn attach(
        args: &AttachArgs,
        volume: &ExportName,
        read_only: bool,
        nbd: &HostPort,
        tls: Option<&Path>,
    ) -> Self {
        let sys_block = Path::new(SYS_BLOCK);
        let device = args.device.unwrap_or_else(|| Device::free(sys_block));
        let busy = device.is_busy(sys_block).then(|| format!("{device} is in use"));
        let (host, port) = (nbd.host().trim_matches(['[', ']']), nbd.port().to_string());
        let connections = args.connections.unwrap_or(CONNECTIONS).to_string();
        let (block_size, timeout) = (args.block_size.to_string(), TIMEOUT_S.to_string());
        let mut options = vec!["-name", volume.as_str(), "-block-size", &block_size];
        options.extend(["-connections", &connections, "-timeout", &timeout, "-persist"]);
        options.extend(read_only.then_some("-readonly"));
        let file = |name| tls.map(|dir| dir.join(name).display().to_string());
        let files = [CA_CERT, CLIENT_CERT, CLIENT_KEY].map(file);
        if let [Some(ca), Some(certificate), Some(key)] = &files {
            options.extend(["-enable-tls", "-cacertfile", ca, "-certfile", certificate]);
            options.extend(["-keyfile", key, "-tlshostname", host]);
        }
        Self::new(device, busy.or_else(blocker), &[host, &port], &options)
    }

    pub(super) fn detach(device: Device) -> Self {
        let free = !device.is_busy(Path::new(SYS_BLOCK));
        let not_attached = || format!("{device} is not attached");
        let blocker = kernel_blocker().or_else(|| free.then(not_attached)).or_else(blocker);
        Self::new(device, blocker, &["-d"], &[])
    }

    /// `before` and `after` are the arguments around the device.
    fn new(device: Device, blocker: Option<String>, before: &[&str], after: &[&str]) -> Self {
        let command = |form: &NameForm| {
            let name = form.name(device);
            let words = [&[NBD_CLIENT], before, &[&name], after].concat();
            words.into_iter().map(str::to_owned).collect()
        };
        Self { device, commands: forms().iter().map(command).collect(), blocker }
    }

    pub(super) const fn can_run(&self) -> bool {
        self.blocker.is_none()
    }

    /// Runs the command, or only prints it if `print` is set. Returns whether the command ran.
    pub(super) fn run(&self, print: bool) -> Result<bool> {
        let line = shell::line(&self.commands[0]);
        if print {
            println!("{line}");
            if let Some(blocker) = &self.blocker {
                eprintln!("the command cannot run here: {blocker}");
            }
            return Ok(false);
        }
        if let Some(blocker) = &self.blocker {
            println!("{line}");
            bail!("the command above cannot run here: {blocker}");
        }
        let program = find_program(NBD_CLIENT).context("cannot find nbd-client")?;
        let mut failed = None;
        for command in &self.commands {
            let status = Command::new(&program).args(&command[1..]).status();
            let status = status.context("start nbd-client")?;
            if status.success() {
                return Ok(true);
            }
            failed = Some((command, status));
        }
        let (command, status) = failed.context("no nbd-client command to run")?;
        println!("{}", shell::line(command));
        bail!("the command above failed with {status}")
    }
}

/// The forms of device name that the installed `nbd-client` may accept.
fn forms() -> &'static [NameForm] {
    find_program(NBD_CLIENT).map_or(&[NameForm::Path][..], |program| NameForm::of(&program))
}

/// The reason why `nbd-client` cannot run on this machine, if any.
fn blocker() -> Option<String> {
    let missing = "nbd-client is not installed (`apt install nbd-client` on Debian and Ubuntu, \
                   `dnf install nbd` on Fedora)";
    kernel_blocker().or_else(|| find_program(NBD_CLIENT).is_none().then(|| missing.to_owned()))
}
