//! Checks the names that go into certificates and paths.

use std::net::IpAddr;

use crate::Error;
use crate::files::CA_DIRECTORY;
use crate::limits::{DNS_LABEL_BYTES_MAX, DNS_NAME_BYTES_MAX, NAME_BYTES_MAX};

/// The domain under which callers verify nodes. No name server knows it.
const INTERNAL_DOMAIN: &str = "cinderblock.internal";

/// Fails unless certificates can contain this name of a cluster.
pub fn check_cluster(name: &str) -> Result<(), Error> {
    common_name(name).map_err(invalid("cluster name", name))
}

/// Checks the name of a holder, which is also the name of its directory.
pub(crate) fn check_holder(name: &str) -> Result<(), Error> {
    if name.eq_ignore_ascii_case(CA_DIRECTORY) {
        return Err(invalid("name", name)("the directory of the CA's key has this name"));
    }
    common_name(name).map_err(invalid("name", name))
}

/// Returns a host name or IP address in the form that a certificate contains.
///
/// # Errors
/// No certificate may contain `host`.
pub fn canonical_host(host: &str) -> Result<String, Error> {
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    if let Ok(address) = bare.parse::<IpAddr>() {
        return Ok(address.to_string());
    }
    let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    host_name(name.strip_prefix("*.").unwrap_or(&name)).map_err(invalid("host", host))?;
    Ok(name)
}

fn host_name(name: &str) -> Result<(), &'static str> {
    if name.contains([':', '/']) {
        return Err("give a host name or an IP address, without a scheme or a port");
    }
    dns_name(name)?;
    if name.rsplit('.').next().is_some_and(|last| last.bytes().all(|b| b.is_ascii_digit())) {
        return Err("it is neither an IP address nor a DNS name");
    }
    // With such a name, any process could pose as a node.
    if name.ends_with(INTERNAL_DOMAIN) {
        return Err("the CA reserves this domain for the identities of nodes");
    }
    Ok(())
}

fn common_name(name: &str) -> Result<(), &'static str> {
    if name.len() > NAME_BYTES_MAX {
        return Err("a name in a certificate has at most 64 characters");
    }
    dns_name(name)
}

/// Underscores are allowed, because container names have them and TLS libraries accept them.
fn dns_name(name: &str) -> Result<(), &'static str> {
    if name.is_empty() {
        return Err("it is empty");
    }
    if !name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b)) {
        return Err("a DNS name contains only ASCII letters, digits, '-', '_' and '.'");
    }
    if name.len() > DNS_NAME_BYTES_MAX {
        return Err("a DNS name has at most 253 characters");
    }
    for label in name.split('.') {
        if label.is_empty() || label.len() > DNS_LABEL_BYTES_MAX {
            return Err("each part of a DNS name, between dots, has 1 to 63 characters");
        }
        if label.starts_with('-') || label.ends_with('-') {
            return Err("no part of a DNS name starts or ends with '-'");
        }
    }
    Ok(())
}

pub(crate) fn invalid(what: &'static str, name: &str) -> impl FnOnce(&'static str) -> Error {
    move |reason| Error::InvalidName { what, name: name.to_owned(), reason }
}
