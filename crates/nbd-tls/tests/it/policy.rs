//! The file `policy.toml` of a TLS directory.

use std::fs;

use nbd_tls::files::POLICY;
use nbd_tls::{Policy, Tls};

use crate::support::Ca;

fn load(text: &str) -> Result<Policy, String> {
    let dir = Ca::new().copy_of("n1");
    fs::write(dir.path().join(POLICY), text).unwrap();
    Tls::open(dir.path()).map(|tls| tls.policy()).map_err(|error| error.to_string())
}

#[test]
fn missing_keys_have_their_defaults() {
    let policy = load("clients = 'off'\r\nrenew = 'https://control'\r\n").unwrap();
    assert_eq!(policy.to_string(), "clients off, nodes require, http allow");
    assert_eq!(policy.renew.as_deref(), Some("https://control"));
}

#[test]
fn renew_takes_names_and_addresses() {
    for address in ["a.example.", "a_b:1/", "10.0.0.1:8090", "[::1]", "[::1]:8090"] {
        assert_eq!(load(&format!("renew = 'https://{address}'")).err(), None, "{address}");
    }
}

#[test]
fn errors_name_the_mistake() {
    for (text, expected) in [
        ("http = 'off'\nclient = 'off'", "line 2: unknown field `client`"),
        ("clients = 'yes'", r#"expected "off", "allow" or "require""#),
        ("\nnodes = true", r#"line 2: expected "off", "allow" or "require""#),
        ("renew = 'https://'", "no valid host"),
        ("renew = 'https://::1:8090'", "no valid host"),
        ("renew = 'https://control:80900'", "no valid port"),
        ("renew = 'https://control '", "a space"),
        ("renew = 'https://control/api/v1'", "a path"),
        ("renew = 'http://control'", "not an https:// URL"),
    ] {
        let error = load(text).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
