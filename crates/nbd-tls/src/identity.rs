//! Who owns a certificate, and what the owner may do.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use nbd_access::{Principal, Project};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{
    ASN1Time, AttributeTypeAndValue, FromDer as _, X509Certificate, X509Name,
};

use crate::limits::NAME_BYTES_MAX;

/// Ends the names that tie a certificate to its cluster. No name server knows them.
pub(crate) const INTERNAL_DOMAIN: &str = ".cinderblock.internal";

/// The rights of a certificate, from the organization (O) in its subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// A replica process. Its name is the node's name.
    Node,
    /// A load balancer.
    Balancer,
    /// The control API.
    Control,
    /// A person who manages the cluster and attaches volumes.
    Admin,
    /// A person or machine that attaches volumes.
    Client,
    /// No rights: the organization is unknown, or the subject has not exactly one O and one CN.
    None,
}

/// The owner of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub role: Role,
    /// Restricts a client. The organization is then `cinderblock:client:PROJECT`.
    pub project: Option<Project>,
    /// The common name (CN): at most 256 bytes, without control characters. It may be empty.
    pub name: String,
    /// The serial number in lower-case hexadecimal, two digits for each byte.
    pub serial: String,
}

/// The facts of one certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    pub identity: Identity,
    pub not_before: SystemTime,
    pub not_after: SystemTime,
    /// The whole certificate.
    pub der: Vec<u8>,
    pub(crate) id: CertificateId,
}

/// How a revocation list names a certificate: the issuer's encoded name and the serial number.
pub(crate) type CertificateId = (Vec<u8>, String);

impl Role {
    const WITH_RIGHTS: [Self; 5] =
        [Self::Node, Self::Balancer, Self::Control, Self::Admin, Self::Client];

    /// The organization without the prefix `cinderblock:`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Balancer => "balancer",
            Self::Control => "control",
            Self::Admin => "admin",
            Self::Client => "client",
            Self::None => "none",
        }
    }

    /// The role and the project of a certificate, if its organization gives any rights.
    fn from_organization(organization: &str) -> Option<(Self, Option<Project>)> {
        let name = organization.strip_prefix("cinderblock:")?;
        if let Some(project) = name.strip_prefix("client:") {
            return Some((Self::Client, Some(project.parse().ok()?)));
        }
        Some((Self::WITH_RIGHTS.into_iter().find(|role| role.as_str() == name)?, None))
    }

    /// Whether the role may attach volumes as an NBD client.
    #[must_use]
    pub const fn may_attach(self) -> bool {
        matches!(self, Self::Client | Self::Admin)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl Identity {
    /// The owner, as access rules see it.
    #[must_use]
    pub fn principal(&self) -> Principal {
        Principal { project: self.project.clone(), name: self.name.clone() }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} (role {}, serial {})", self.principal().to_string(), self.role, self.serial)
    }
}

impl Certificate {
    /// Parses a certificate without verifying it. Returns `None` if `der` is not one.
    #[must_use]
    pub fn from_der(der: &[u8]) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        let name = only(parsed.subject().iter_common_name())
            .filter(|name| name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control));
        let organization = only(parsed.subject().iter_organization()).filter(|_| name.is_some());
        let (role, project) =
            organization.and_then(Role::from_organization).unwrap_or((Role::None, None));
        let serial = serial_text(parsed.raw_serial());
        Some(Self {
            id: (parsed.issuer().as_raw().to_vec(), serial.clone()),
            identity: Identity { role, project, name: name.unwrap_or_default().to_owned(), serial },
            not_before: system_time(parsed.validity().not_before),
            not_after: system_time(parsed.validity().not_after),
            der: der.to_vec(),
        })
    }

    /// Like [`Self::from_der`], for the first block of `pem`.
    #[must_use]
    pub fn from_pem(pem: &str) -> Option<Self> {
        Self::from_der(&x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?.1.contents)
    }

    /// The cluster in the certificate of a process, in lower case. Earlier releases name it only in
    /// those of nodes.
    #[must_use]
    pub fn cluster(&self) -> Option<String> {
        let prefix = match self.identity.role {
            Role::Node => format!("{}.node.", self.identity.name.to_ascii_lowercase()),
            _ => "service.".to_owned(),
        };
        self.names().iter().find_map(|name| {
            Some(name.strip_prefix(&prefix)?.strip_suffix(INTERNAL_DOMAIN)?.to_owned())
        })
    }

    /// The host names and IP addresses at which clients accept this certificate.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        self.names().into_iter().filter(|name| !name.ends_with(INTERNAL_DOMAIN)).collect()
    }

    fn names(&self) -> Vec<String> {
        let Ok((_, parsed)) = X509Certificate::from_der(&self.der) else { return Vec::new() };
        let Ok(Some(names)) = parsed.subject_alternative_name() else { return Vec::new() };
        let text = |name: &GeneralName<'_>| match *name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                Some(address.ok()?.to_string())
            }
            _ => None,
        };
        names.value.general_names.iter().filter_map(text).collect()
    }

    /// Names the issuer for an error. Nobody may have verified the name.
    pub(crate) fn describe_issuer(&self) -> String {
        let name = X509Name::from_der(&self.id.0).map(|(_, name)| name.to_string());
        let name = name.unwrap_or_default();
        format!("the issuer is {:?}", &name[..name.floor_char_boundary(NAME_BYTES_MAX)])
    }

    #[must_use]
    pub fn lifetime(&self) -> Duration {
        self.not_after.duration_since(self.not_before).unwrap_or_default()
    }

    /// The seconds until the certificate expires. Negative after that.
    #[must_use]
    pub fn seconds_left(&self) -> i64 {
        let seconds = |time: Duration| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
        match self.not_after.duration_since(SystemTime::now()) {
            Ok(left) => seconds(left),
            Err(over) => -seconds(over.duration()),
        }
    }
}

/// The name in the certificate of one node. Callers verify it, because addresses change.
#[must_use]
pub fn node_dns_name(node: &str, cluster: &str) -> String {
    format!("{}.{}", node.to_ascii_lowercase(), any_node_dns_name(cluster))
}

/// The name in the certificates of all nodes, for a caller that does not know which one answers.
#[must_use]
pub fn any_node_dns_name(cluster: &str) -> String {
    format!("node.{}{INTERNAL_DOMAIN}", cluster.to_ascii_lowercase())
}

/// The name from which a load balancer or control API learns its cluster. Nobody verifies it.
#[must_use]
pub fn service_dns_name(cluster: &str) -> String {
    format!("service.{}{INTERNAL_DOMAIN}", cluster.to_ascii_lowercase())
}

/// Drops the zero byte that DER puts before a number whose highest bit is set.
pub(crate) fn serial_text(raw: &[u8]) -> String {
    let digits = if let [0, rest @ ..] = raw { rest } else { raw };
    digits.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The text of an attribute that occurs exactly once.
fn only<'a, 'der: 'a>(
    mut values: impl Iterator<Item = &'a AttributeTypeAndValue<'der>>,
) -> Option<&'a str> {
    let first = values.next()?;
    if values.next().is_some() { None } else { first.as_str().ok() }
}

fn system_time(time: ASN1Time) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
}
