//! The server, token, TLS directory and output format. Precedence, highest first: flags,
//! environment, configuration file.

use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use nbd_api_client::{AddressList, SERVER_ENV, Server, TLS_ENV, TOKEN_ENV, Token, read_small_file};
use nbd_ca::Addresses;
use serde::Deserialize;

use crate::failure::Failure;

/// The configuration file for users who have none, such as root and the systemd units.
pub(crate) const MACHINE_FILE: &str = "/etc/cinderblock/nbdctl.toml";

/// Replaces [`MACHINE_FILE`].
const MACHINE_FILE_ENV: &str = "NBDCTL_MACHINE_CONFIG";

/// The output format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Format {
    /// Human-readable tables.
    #[default]
    #[value(aliases = ["plain", "wide"])]
    Table,
    /// The response of the control API. A list is one array.
    Json,
    /// Like `Table`, but a list has only names or ids, one per line.
    Name,
}

/// Flags of all commands that use the control API.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Control API options")]
pub(crate) struct ApiFlags {
    /// The address of the control API, as http://HOST:PORT or https://HOST:PORT. Separate several
    /// with commas. Default: NBDCTL_SERVER, else `server` of the configuration file, else
    /// http://127.0.0.1:8090.
    #[arg(long, global = true, value_name = "URL")]
    server: Option<Server>,

    /// A file whose first line is the token. Default: the token in NBDCTL_TOKEN, else `token` or
    /// `token_file` of the configuration file.
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,

    /// A TLS directory from `nbdctl ca issue`. NBD connections then always use TLS, and a server
    /// without a scheme means https://. Default: NBDCTL_TLS, else `tls` of the configuration file.
    #[arg(long, global = true, value_name = "DIR")]
    // `nbdctl balance` has its own flag of this name, and clap needs the same type for both.
    tls: Option<OsString>,

    /// The configuration file: TOML with server, nbd, token, token_file, tls and output. Default:
    /// $XDG_CONFIG_HOME/cinderblock/nbdctl.toml, else ~/.config/cinderblock/nbdctl.toml, else
    /// /etc/cinderblock/nbdctl.toml.
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,

    /// The output format. With name, lists show only names or ids. Default: `output` of the
    /// configuration file, else table.
    #[arg(
        long,
        short = 'o',
        global = true,
        value_name = "table|json|name",
        hide_possible_values = true
    )]
    output: Option<Format>,

    /// Short for --output json.
    #[arg(long, short = 'J', global = true, hide = true)]
    json: bool,

    /// Print tables without column headers.
    #[arg(long, alias = "noheadings", global = true)]
    no_headers: bool,

    /// Set by [`Self::only_file`].
    #[arg(skip)]
    ignores_variables: bool,
}

impl ApiFlags {
    /// Whether a flag or a variable names a TLS directory.
    pub(crate) fn names_tls(&self) -> bool {
        self.tls.is_some() || env::var_os(TLS_ENV).is_some_and(|dir| !dir.is_empty())
    }

    /// The flags for a second cluster, which must not get the token or certificates of the first.
    pub(crate) fn only_file(config: PathBuf) -> Self {
        Self { config: Some(config), ignores_variables: true, ..Self::default() }
    }

    /// Fails if a variable of the settings, or one of `more`, would override `--config`. Where a
    /// user works with two clusters, the variable probably belongs to the other one.
    pub(crate) fn refuse_overrides(&self, more: &[&str]) -> Result<(), Failure> {
        let mut names = [&[SERVER_ENV, TOKEN_ENV, TLS_ENV][..], more].concat();
        names.retain(|name| env::var_os(name).is_some_and(|value| !value.is_empty()));
        let Some(file) = self.config.as_ref().filter(|_| !names.is_empty()) else { return Ok(()) };
        let message = format!("{} would override {}", names.join(" and "), file.display());
        Err(Failure::usage(message).hint(format!("run `unset {}` first", names.join(" "))))
    }

    /// The first of these flags that is set. Commands that do not use the API reject it.
    pub(crate) fn first_set(&self) -> Option<&'static str> {
        let flags = [
            ("--server", self.server.is_some()),
            ("--token-file", self.token_file.is_some()),
            ("--tls", self.tls.is_some()),
            ("--config", self.config.is_some()),
            ("--output", self.output.is_some()),
            ("--json", self.json),
            ("--no-headers", self.no_headers),
        ];
        flags.into_iter().find_map(|(flag, is_set)| is_set.then_some(flag))
    }

    /// These flags with another value of `--tls`.
    pub(crate) fn with_tls(&self, tls: Option<PathBuf>) -> Self {
        Self { tls: tls.map(PathBuf::into_os_string), ..self.clone() }
    }
}

/// The configuration file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    server: Option<Server>,
    nbd: Option<AddressList>,
    token: Option<Secret>,
    token_file: Option<PathBuf>,
    tls: Option<PathBuf>,
    output: Option<Format>,
    /// The public address of this machine, if it is behind NAT.
    nat_address: Option<IpAddr>,
}

impl ConfigFile {
    /// Whether the file has a setting that belongs to one cluster.
    const fn names_cluster(&self) -> bool {
        self.server.is_some()
            || self.nbd.is_some()
            || self.token.is_some()
            || self.token_file.is_some()
    }

    /// Replaces both lists. The file's order stays, because it begins with the nearest machine.
    fn learn(&mut self, Addresses { api, mut nbd }: Addresses) {
        if let Some(learnt) = Server::with_tls_at(&api) {
            self.server = Some(match &self.server {
                Some(written) => learnt.ordered_like(written),
                None => learnt,
            });
        }
        if !nbd.is_empty() {
            let written = self.nbd.take().map(AddressList::joined).unwrap_or_default();
            let position = |address: &str| written.split(',').position(|it| it == address);
            nbd.sort_by_key(|address| position(address).unwrap_or(usize::MAX));
            self.nbd = Some(AddressList::Array(nbd));
        }
    }
}

/// A string that never appears in a parse error.
#[derive(Debug)]
struct Secret(String);

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match toml::Value::deserialize(deserializer)? {
            toml::Value::String(text) => Ok(Self(text)),
            _ => Err(serde::de::Error::custom("token must be a quoted string")),
        }
    }
}

/// The effective settings of this run.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) server: Server,
    /// Whether the user chose the server. If not, `server` is the default, which may manage a
    /// different cluster than the NBD server's.
    pub(crate) is_explicit: bool,
    /// Whether the configuration file names a server, and the user chose another one.
    pub(crate) is_other_server: bool,
    /// The NBD addresses of the configuration file, separated by commas.
    pub(crate) nbd: Option<String>,
    /// Whether `nbd` is the list that the directory `tls` has learnt from the cluster.
    pub(crate) is_nbd_learnt: bool,
    pub(crate) token: Option<Token>,
    /// The TLS directory, if one is set.
    pub(crate) tls: Option<PathBuf>,
    /// The public address of this machine, if the file names one.
    pub(crate) nat_address: Option<IpAddr>,
    pub(crate) format: Format,
    /// Whether tables have column headers.
    pub(crate) headers: bool,
    /// The path of the configuration file, for hints.
    pub(crate) config: PathBuf,
    /// The configuration file has a token, but for a different server.
    pub(crate) token_withheld: bool,
}

impl Settings {
    /// # Errors
    /// A file is missing or invalid, or an environment variable is invalid.
    pub(crate) fn load(flags: &ApiFlags) -> Result<Self, Failure> {
        let counts = |name: &str| !flags.ignores_variables || name == "HOME";
        Self::resolve(flags, &|name| {
            env::var(name).ok().filter(|it| counts(name) && !it.is_empty())
        })
    }

    fn resolve(flags: &ApiFlags, env: &dyn Fn(&str) -> Option<String>) -> Result<Self, Failure> {
        let config = flags.config.as_deref().map(|path| expand_home(path, env));
        let config = config.or_else(|| default_file(env));
        let mut file = match &config {
            Some(path) => read_config(path, flags.config.is_some())?,
            None => ConfigFile::default(),
        };
        file.nat_address.into_iter().for_each(nbd_net::own_address::set_nat_address);
        let from_env = env(SERVER_ENV).map(|text| text.parse()).transpose();
        let from_env: Option<Server> =
            from_env.map_err(|error| Failure::usage(format!("{SERVER_ENV}: {error}")))?;
        let config = config.unwrap_or_else(|| PathBuf::from("~/.config/cinderblock/nbdctl.toml"));
        let directory = config.parent().unwrap_or_else(|| Path::new("."));
        for path in [&mut file.tls, &mut file.token_file].into_iter().flatten() {
            *path = directory.join(expand_home(path, env));
        }
        let tls = flags.tls.clone().or_else(|| env(TLS_ENV).map(OsString::from));
        let tls = tls.map(|dir| expand_home(Path::new(&dir), env)).or_else(|| file.tls.clone());
        // An unset variable in a script must not turn TLS off.
        if tls.as_ref().is_some_and(|dir| dir.as_os_str().is_empty()) {
            return Err(Failure::usage("--tls is empty: give a TLS directory"));
        }
        let complete = |server: Server| server.with_default_scheme(tls.is_some());
        let server = flags.server.clone().or(from_env).map(complete);
        // A directory from a flag may belong to another cluster than the other settings do.
        let is_tls_alone = server.is_none() && !file.names_cluster();
        let source = if is_tls_alone { &tls } else { &file.tls };
        let learnt = source.as_deref().and_then(Addresses::load);
        let is_nbd_learnt = learnt.is_some() && *source == tls;
        if let Some(learnt) = learnt {
            file.learn(learnt);
        }
        let file_server = file.server.clone().map(complete);
        // If the file names a server, only that server gets the file's token.
        let is_other_server =
            matches!((&file_server, &server), (Some(own), Some(chosen)) if !own.includes(chosen));
        let mut token_withheld = false;
        let token = if let Some(path) = &flags.token_file {
            Some(Token::read(&expand_home(path, env))?)
        } else if let Some(token) = env(TOKEN_ENV) {
            Some(Token::new(&token, TOKEN_ENV)?)
        } else if !is_other_server {
            file_token(&file, &config)?
        } else {
            token_withheld = file.token.is_some() || file.token_file.is_some();
            None
        };
        let server = server.or(file_server);
        let is_explicit = server.is_some();
        let server = server.unwrap_or_else(Server::default_address);
        let from_flags = if flags.json { Some(Format::Json) } else { flags.output };
        let format = from_flags.or(file.output).unwrap_or_default();
        let headers = !flags.no_headers;
        Ok(Self {
            server,
            is_explicit,
            is_other_server,
            nbd: file.nbd.map(AddressList::joined),
            is_nbd_learnt,
            nat_address: file.nat_address,
            token,
            tls,
            format,
            headers,
            config,
            token_withheld,
        })
    }
}

/// Replaces a leading `~`. No shell does that in a file, or after the `=` of an option.
fn expand_home(path: &Path, env: &dyn Fn(&str) -> Option<String>) -> PathBuf {
    match (path.strip_prefix("~"), env("HOME")) {
        (Ok(rest), Some(home)) => Path::new(&home).join(rest),
        _ => path.to_owned(),
    }
}

/// The user's file. Without one, the machine's file counts if the user may read it.
fn default_file(env: &dyn Fn(&str) -> Option<String>) -> Option<PathBuf> {
    let own = user_file(env);
    let machine = PathBuf::from(env(MACHINE_FILE_ENV).unwrap_or_else(|| MACHINE_FILE.to_owned()));
    // A file that cannot be checked may name another cluster, so reading it must fail the command.
    let lacks_own = own.as_ref().is_none_or(|file| matches!(file.try_exists(), Ok(false)));
    if lacks_own && File::open(&machine).is_ok() { Some(machine) } else { own }
}

pub(crate) fn user_file(env: &dyn Fn(&str) -> Option<String>) -> Option<PathBuf> {
    // The XDG specification requires ignoring relative paths.
    let xdg = env("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let directory = xdg.or_else(|| env("HOME").map(|home| Path::new(&home).join(".config")))?;
    Some(directory.join("cinderblock/nbdctl.toml"))
}

/// Reads the configuration file. A missing file is an error only if `required` is set.
fn read_config(path: &Path, required: bool) -> Result<ConfigFile, Failure> {
    let text = match read_small_file(path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound && !required => {
            return Ok(ConfigFile::default());
        }
        Err(error) => {
            return Err(Failure::usage(format!("cannot read {}: {error}", path.display())));
        }
    };
    toml::from_str(&text).map_err(|error| {
        // Displaying `error` would quote the line, which may contain the token.
        let line = error.span().map(|span| 1 + text[..span.start].matches('\n').count());
        let line = line.map(|line| format!(", line {line}")).unwrap_or_default();
        let message = error.message().split_whitespace().collect::<Vec<_>>().join(" ");
        Failure::usage(format!("{}{line}: {message}", path.display()))
    })
}

fn file_token(file: &ConfigFile, path: &Path) -> Result<Option<Token>, Failure> {
    match (&file.token, &file.token_file) {
        (None, None) => Ok(None),
        (Some(Secret(token)), None) => Ok(Some(Token::new(token, &path.display().to_string())?)),
        (None, Some(token_file)) => Ok(Some(Token::read(token_file)?)),
        (Some(_), Some(_)) => {
            let path = path.display();
            Err(Failure::usage(format!("{path} has both token and token_file; remove one")))
        }
    }
}

#[cfg(test)]
mod tests;
