//! Debian's mail server on loopback, with a private configuration. It only queues the mail.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::Context as _;
use nbd_testkit::{free_port, wait_until};

/// Exim refuses to work as root.
const NOBODY: u32 = 65534;

#[derive(Debug)]
pub struct Exim {
    pub port: u16,
    directory: PathBuf,
    process: Child,
}

impl Exim {
    /// `program` is from `nbd_testkit::tools::exim`. `directory` has the files `cert` and `key` for
    /// STARTTLS. `settings` are further lines of the main configuration.
    pub fn start(program: &Path, directory: &Path, settings: &str) -> anyhow::Result<Self> {
        let (port, path) = (free_port(), directory.display());
        let configuration = format!(
            "spool_directory = {path}/spool\nlog_file_path = {path}/%slog\nkeep_environment =\n\
             primary_hostname = mail.invalid\nlocal_interfaces = 127.0.0.1.{port}\nqueue_only\n\
             tls_certificate = {path}/cert\ntls_privatekey = {path}/key\n\
             pid_file_path = {path}/pid\n{settings}\n"
        );
        fs::write(directory.join("exim.conf"), configuration)?;
        // The unpacked package has not created its user.
        let own = [rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw()];
        let [user, group] = own.map(|id| if id == 0 { NOBODY } else { id });
        fs::write(
            directory.join("passwd"),
            format!("Debian-exim:x:{user}:{group}::/:/bin/false\nroot:x:0:0::/:/bin/false\n"),
        )?;
        fs::write(directory.join("group"), format!("Debian-exim:x:{group}:\n"))?;
        for (name, mode) in [("", 0o777), ("key", 0o644), ("exim.conf", 0o644)] {
            fs::set_permissions(directory.join(name), Permissions::from_mode(mode))?;
        }
        let root = program.ancestors().nth(3).context("Exim is not unpacked")?;
        let libraries = format!("{}-linux-gnu", std::env::consts::ARCH);
        let libraries = ["usr/lib", "lib"].map(|it| root.join(it).join(&libraries));
        let mut command = Command::new(program);
        command.args(["-bdf", "-C"]).arg(directory.join("exim.conf"));
        command.env("LD_LIBRARY_PATH", std::env::join_paths(libraries)?);
        command.env("LD_PRELOAD", "libnss_wrapper.so");
        command.env("NSS_WRAPPER_PASSWD", directory.join("passwd"));
        command.env("NSS_WRAPPER_GROUP", directory.join("group"));
        let exim = Self { port, directory: directory.to_owned(), process: command.spawn()? };
        wait_until("Exim", || exim.log().contains("daemon started"));
        Ok(exim)
    }

    /// Has a line with ` <= ` for each accepted mail.
    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.join("mainlog")).unwrap_or_default()
    }
}

impl Drop for Exim {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
