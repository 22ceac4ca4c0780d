//! Parses the address of an NBD server: `host`, `host:port`, or an `nbd://` or `nbds://` URI.

use std::fmt;
use std::net::TcpStream;
use std::ops::Deref;
use std::path::Path;

use anyhow::Context as _;
use nbd_api_client::Server;
use nbd_attach::Preference;
use nbd_copy::NbdServers;
use nbd_copy::volume_ref::TLS_HINT;
use nbd_service::HostPort;
use nbd_tls::Tls;

use crate::api::{ApiFlags, Client, Settings, open_tls, requests};
use crate::failure::Failure;
use crate::user_dirs::libnbd_directory;

/// The server that a command connects to.
#[derive(Debug, Clone)]
pub(crate) struct NbdServer {
    address: HostPort,
    /// The address was an `nbds://` URI.
    requires_tls: bool,
}

impl NbdServer {
    /// Parses the value of `--nbd` for a client.
    ///
    /// # Errors
    /// As [`parse`].
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let is_tls = |scheme: &str| ["nbds", "nbds+tcp"].contains(&&*scheme.to_ascii_lowercase());
        let Some((_, rest)) = text.split_once("://").filter(|(scheme, _)| is_tls(scheme)) else {
            return Ok(Self { address: parse(text)?, requires_tls: false });
        };
        if rest.contains('?') {
            return Err("expected no query: name the certificates with --tls DIR".to_owned());
        }
        Ok(Self { address: parse_uri("nbds", rest)?, requires_tls: true })
    }

    /// The servers for a command without `--nbd`: those of the configuration file, else the
    /// default. The list is never empty.
    ///
    /// # Errors
    /// The settings are invalid, or the file may describe another cluster.
    pub(crate) fn configured(api_flags: &ApiFlags) -> Result<Vec<Self>, Failure> {
        let Settings { nbd, config, is_other_server, server, .. } = Settings::load(api_flags)?;
        let Some(list) = nbd else { return Ok(vec![Self::default()]) };
        let refuse = |why| Failure::usage(format!("`nbd` in {}: {why}", config.display()));
        // An import must not check the volume in one cluster, and overwrite it in another.
        if is_other_server {
            return Err(refuse(format!("the file names another server than {server}; set --nbd")));
        }
        Self::parse_list(&list).map_err(refuse)
    }

    /// Like [`Self::configured`]. If nothing listens at the default, a chosen control API names the
    /// servers. A device must not get these, because it would keep them after they have changed.
    pub(crate) fn for_copy(api_flags: &ApiFlags) -> Result<Vec<Self>, Failure> {
        let (configured, settings) = (Self::configured(api_flags)?, Settings::load(api_flags)?);
        if settings.nbd.is_some()
            || !settings.is_explicit
            || TcpStream::connect(Self::default().to_string()).is_ok()
        {
            return Ok(configured);
        }
        let is_local = settings.server.is_loopback();
        // An earlier release lacks the route. The copy itself reports each other failure.
        let reported = Client::new(settings).ask(&requests::addresses()).map(|it| it.nbd);
        let mut reported = reported.unwrap_or_default();
        // The loopback addresses of another machine could lead to another cluster here.
        reported.retain(|it| is_local || it.parse::<Server>().is_ok_and(|it| !it.is_loopback()));
        Ok(Self::parse_list(&reported.join(",")).unwrap_or(configured))
    }

    /// Parses addresses that commas separate.
    pub(crate) fn parse_list(list: &str) -> Result<Vec<Self>, String> {
        list.split(',').map(Self::parse).collect()
    }

    /// The servers of a list from `--nbd` or [`Self::configured`].
    pub(crate) fn all(list: &[Self], tls: Option<&Path>) -> Result<NbdServers, Failure> {
        // The command reports an unusable directory when it needs it.
        let tls = tls.and_then(|dir| open_tls(dir).ok());
        let servers = NbdServers::new(list.iter().map(|it| it.address.clone()));
        Ok(servers.expect("the list is never empty").verified_by(tls).chosen_by(preference()?))
    }

    pub(crate) const fn requires_tls(&self) -> bool {
        self.requires_tls
    }

    /// The flags for all connections of the command. One `nbds://` address makes all of them use
    /// TLS, and the TLS directory then defaults to that of libnbd.
    ///
    /// # Errors
    /// The settings are invalid, or `nbds://` finds no certificates.
    pub(crate) fn complete(list: &[Self], api_flags: &ApiFlags) -> Result<ApiFlags, Failure> {
        if !list.iter().any(Self::requires_tls) || Settings::load(api_flags)?.tls.is_some() {
            return Ok(api_flags.clone());
        }
        let dir = libnbd_directory();
        if !dir.join(nbd_tls::files::CA_CERT).exists() {
            let message = format!("nbds:// needs certificates, and {} has none", dir.display());
            return Err(Failure::usage(message).hint(TLS_HINT));
        }
        Ok(api_flags.with_tls(Some(dir)))
    }
}

/// The default address of `nbdctl up`.
impl Default for NbdServer {
    fn default() -> Self {
        Self::parse("127.0.0.1").expect("the address is valid")
    }
}

impl Deref for NbdServer {
    type Target = HostPort;

    fn deref(&self) -> &HostPort {
        &self.address
    }
}

impl fmt::Display for NbdServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

/// How devices and copies choose among several servers.
pub(crate) fn preference() -> Result<Preference, Failure> {
    Preference::from_env().map_err(|error| Failure::usage(error.to_string()))
}

/// Runs a short exchange with NBD servers, for a command that has no runtime.
pub(crate) fn block_on<T>(exchange: impl Future<Output = T>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("start the async runtime")?;
    let done = runtime.block_on(exchange);
    // The lookup of a server that lost the race may still hang.
    runtime.shutdown_background();
    Ok(done)
}

/// The certificates for NBD connections, if the settings name a TLS directory.
///
/// # Errors
/// A file of the directory is missing or unusable.
pub(crate) fn certificates(settings: &Settings) -> Result<Option<Tls>, Failure> {
    let tls = settings.tls.as_deref().map(open_tls).transpose();
    tls.map_err(|error| Failure::usage(error.to_string()))
}

/// Parses an address that does not ask for TLS.
///
/// # Errors
/// The text is neither an address nor an NBD URI for TCP, or the URI includes a volume.
pub(crate) fn parse(text: &str) -> Result<HostPort, String> {
    let Some((scheme, rest)) = text.split_once("://") else {
        return HostPort::parse_nbd(text).map_err(|error| error.to_string());
    };
    if !["nbd", "nbd+tcp"].iter().any(|known| scheme.eq_ignore_ascii_case(known)) {
        return Err("expected host:port or nbd://host:port".to_owned());
    }
    parse_uri("nbd", rest)
}

/// Parses `rest`, the part of a URI behind `://`.
fn parse_uri(scheme: &str, rest: &str) -> Result<HostPort, String> {
    let (address, volume) = rest.split_once('/').unwrap_or((rest, ""));
    if !volume.is_empty() {
        return Err(format!(
            "expected only a server: use {scheme}://{address}, and name the volume separately"
        ));
    }
    HostPort::parse_nbd(address).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nbds_asks_for_tls() {
        let server = NbdServer::parse("NBDS://lb.example").unwrap();
        assert_eq!((&*server.to_string(), server.requires_tls), ("lb.example:10809", true));
        assert!(!NbdServer::parse("nbd://lb.example").unwrap().requires_tls);
        assert!(NbdServer::parse("nbds://lb/vol1").unwrap_err().contains("use nbds://lb,"));
        assert!(NbdServer::parse("nbds://lb/?tls-certificates=x").unwrap_err().contains("--tls"));
    }

    #[test]
    fn uris_are_addresses() {
        for (text, address) in [
            ("127.0.0.1:10809", "127.0.0.1:10809"),
            ("nbd://127.0.0.1:10810", "127.0.0.1:10810"),
            ("127.0.0.1", "127.0.0.1:10809"),
            ("[::1]", "[::1]:10809"),
            ("nbd://localhost/", "localhost:10809"),
            ("NBD://[::1]", "[::1]:10809"),
            ("nbd+tcp://[::1]:1/", "[::1]:1"),
        ] {
            assert_eq!(parse(text).unwrap().to_string(), address, "{text}");
        }
        for (text, reason) in [
            ("http://localhost:10809", "nbd://host:port"),
            ("nbd+unix:///?socket=/tmp/x", "nbd://host:port"),
            ("nbd://localhost/vol1", "volume separately"),
            ("nbd://", "host name"),
            ("10809", "host name"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
