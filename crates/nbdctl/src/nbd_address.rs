//! Parses the address of an NBD server: `host:port` or an `nbd://` URI.

use nbd_service::HostPort;
use nbd_service::cluster::NBD_PORT;

/// Parses the value of `--nbd`.
///
/// # Errors
/// The text is neither an address nor an NBD URI for TCP, or the URI includes a volume.
pub(crate) fn parse(text: &str) -> Result<HostPort, String> {
    let Some((scheme, rest)) = text.split_once("://") else {
        return text.parse().map_err(|error: nbd_service::InvalidAddress| error.to_string());
    };
    if !["nbd", "nbd+tcp"].iter().any(|known| scheme.eq_ignore_ascii_case(known)) {
        return Err("expected host:port or nbd://host:port".to_owned());
    }
    let (address, volume) = rest.split_once('/').unwrap_or((rest, ""));
    if !volume.is_empty() {
        return Err(format!(
            "expected only a server: use nbd://{address}, and name the volume separately"
        ));
    }
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
    let address = if has_port { address.to_owned() } else { format!("{address}:{NBD_PORT}") };
    address.parse().map_err(|error: nbd_service::InvalidAddress| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris_are_addresses() {
        for (text, address) in [
            ("127.0.0.1:10809", "127.0.0.1:10809"),
            ("nbd://127.0.0.1:10810", "127.0.0.1:10810"),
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
            ("localhost", "no port"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
