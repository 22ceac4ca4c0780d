//! Creates keys, certificates and revocation lists.

use std::path::{Path, PathBuf};

use jiff::Timestamp;
use nbd_tls::names::{self, CA_NAME};
use nbd_tls::{any_node_dns_name, node_dns_name, service_dns_name};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData,
    RevokedCertParams, SerialNumber,
};
use time::OffsetDateTime;

use crate::files::{self, Content};
use crate::limits::{CA_START, DAYS_MAX};
use crate::record::{Ca, Holder, Issued, Record};
use crate::validity::now;
use crate::{Digest, Error, Role, Validity};

/// A CA with its key.
pub(crate) struct Signer {
    pub ca: Ca,
    /// Only for a shared record, because earlier releases refuse the field.
    pub records_keys: bool,
    issuer: rcgen::Issuer<'static, KeyPair>,
}

impl Signer {
    /// Creates a CA in memory.
    pub(crate) fn generate() -> Result<Self, Error> {
        let key = new_key()?;
        let id = format!("{:08x}", rand::random::<u32>());
        let validity = Validity::days(DAYS_MAX);
        let mut params = CertificateParams::default();
        // TLS libraries find a CA and its revocation list by name, so each CA has its own.
        params.distinguished_name = subject("cinderblock", &format!("{CA_NAME} {id}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.serial_number = Some(serial_number(names::serial_number(0, rand::random())));
        params.not_before = date(CA_START)?;
        params.not_after = date(validity.not_after)?;
        let certificate = params.self_signed(&key).map_err(Error::signing)?.pem();
        let ca = Ca { id, not_after: validity.not_after, certificate };
        Ok(Self { ca, records_keys: false, issuer: rcgen::Issuer::new(params, key) })
    }

    pub(crate) fn load(ca_dir: &Path, ca: &Ca) -> Result<Self, Error> {
        let path = key_path(ca_dir, ca);
        Self::parse(&files::read(&path)?, &path, ca)
    }

    /// `path` names the source of the key in errors.
    pub(crate) fn parse(pem: &str, path: &Path, ca: &Ca) -> Result<Self, Error> {
        let damaged = |reason: &str| Error::Damaged { path: path.into(), reason: reason.into() };
        let key = KeyPair::from_pem(pem);
        let key = key.map_err(|_| damaged("it contains no private key"))?;
        if !certifies(&ca.certificate, &key) {
            return Err(damaged("the key does not match the CA's certificate"));
        }
        let issuer = rcgen::Issuer::from_ca_cert_pem(&ca.certificate, key);
        Ok(Self { ca: ca.clone(), records_keys: false, issuer: issuer.map_err(Error::signing)? })
    }

    pub(crate) fn save_key(&self, ca_dir: &Path) -> Result<(), Error> {
        files::replace(ca_dir, &[Content::secret(&key_name(&self.ca), &self.key_pem())])
    }

    pub(crate) fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Certifies `key` for `holder`, and notes the certificate there. Returns it in PEM format.
    pub(crate) fn certify(
        &self,
        cluster: &str,
        holder: &mut Holder,
        key: &impl PublicKeyData,
        validity: Validity,
    ) -> Result<String, Error> {
        let issued_at = now();
        if self.ca.not_after <= issued_at {
            return Err(Error::CaExpired);
        }
        let issued = Issued {
            serial: new_serial(holder.next_generation()),
            ca: self.ca.id.clone(),
            issued_at,
            not_after: validity.not_after.min(self.ca.not_after),
            revoked_at: None,
            key: self.records_keys.then(|| key_digest(key)),
        };
        let certificate = self.sign(cluster, holder, key, &issued, validity.not_before)?;
        holder.certificates.push(issued);
        Ok(certificate)
    }

    /// Makes the certificate that `issued` describes.
    pub(crate) fn sign(
        &self,
        cluster: &str,
        holder: &Holder,
        key: &impl PublicKeyData,
        issued: &Issued,
        not_before: Timestamp,
    ) -> Result<String, Error> {
        let mut hosts = holder.hosts.clone();
        if holder.role == Role::Node {
            hosts.extend([node_dns_name(&holder.name, cluster), any_node_dns_name(cluster)]);
        } else if holder.role.is_process() {
            hosts.push(service_dns_name(cluster));
        }
        if holder.role == Role::Balancer && holder.machine().is_some() {
            // `nbdctl balance` on a client passes TLS through, under the client's own address.
            let loopback = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
            hosts.extend(loopback.into_iter().filter(|host| !holder.hosts.contains(host)));
        }
        let mut params = CertificateParams::new(hosts).map_err(Error::signing)?;
        let organization = match &holder.project {
            Some(project) => format!("cinderblock:{}:{project}", holder.role),
            None => format!("cinderblock:{}", holder.role),
        };
        params.distinguished_name = subject(&organization, &holder.name);
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        // ECDSA enciphers no keys, but qemu and libvirt refuse certificates without this usage.
        params.key_usages =
            vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if holder.role.is_process() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.serial_number = Some(serial_of(issued)?);
        params.not_before = date(not_before)?;
        params.not_after = date(issued.not_after)?;
        Ok(params.signed_by(key, &self.issuer).map_err(Error::signing)?.pem())
    }

    /// Returns this CA's revocation list in PEM format.
    pub(crate) fn revocation_list(&self, record: &Record) -> Result<String, Error> {
        let mut revoked_certs = Vec::new();
        let all = record.holders.iter().flat_map(|holder| &holder.certificates);
        // Connections outlive a rotation, so the oldest CA also speaks for the retired ones.
        let inherits = record.shared.is_some() && record.cas.first() == Some(&self.ca);
        for issued in all.filter(|it| it.ca == self.ca.id || (inherits && !record.has_ca(&it.ca))) {
            let Some(revoked_at) = issued.revoked_at else { continue };
            revoked_certs.push(RevokedCertParams {
                serial_number: serial_of(issued)?,
                revocation_time: date(revoked_at)?,
                reason_code: None,
                invalidity_date: None,
            });
        }
        let params = CertificateRevocationListParams {
            this_update: date(CA_START)?,
            // Nothing renews the list on a schedule, so it must last as long as the CA.
            next_update: date(self.ca.not_after)?,
            crl_number: record.crl_number.into(),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).and_then(|list| list.pem()).map_err(Error::signing)
    }
}

/// Creates an ECDSA P-256 key, the kind that all NBD clients support.
pub(crate) fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(Error::signing)
}

/// Whether `certificate`, in PEM format, belongs to `key`.
pub(crate) fn certifies(certificate: &str, key: &KeyPair) -> bool {
    x509_parser::pem::parse_x509_pem(certificate.as_bytes()).is_ok_and(|(_, pem)| {
        pem.parse_x509()
            .is_ok_and(|parsed| parsed.public_key().raw == key.subject_public_key_info())
    })
}

/// The serial number of `certificate`, which is in PEM format.
pub(crate) fn serial(certificate: &str) -> Option<String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(certificate.as_bytes()).ok()?;
    Some(pem.parse_x509().ok()?.raw_serial_as_string())
}

pub(crate) fn key_digest(key: &impl PublicKeyData) -> Digest {
    Digest::of(&key.subject_public_key_info())
}

pub(crate) fn certified_key(certificate: &nbd_tls::Certificate) -> Option<Digest> {
    let (_, parsed) = x509_parser::parse_x509_certificate(&certificate.der).ok()?;
    Some(Digest::of(parsed.public_key().raw))
}

pub(crate) fn key_path(ca_dir: &Path, ca: &Ca) -> PathBuf {
    ca_dir.join(key_name(ca))
}

pub(crate) fn key_name(ca: &Ca) -> String {
    format!("key-{}.pem", ca.id)
}

fn subject(organization: &str, name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, organization);
    subject.push(DnType::CommonName, name);
    subject
}

pub(crate) fn new_serial(generation: u64) -> String {
    format!("{:032x}", names::serial_number(generation, rand::random()))
}

fn serial_of(issued: &Issued) -> Result<SerialNumber, Error> {
    u128::from_str_radix(&issued.serial, 16).map(serial_number).map_err(Error::signing)
}

fn serial_number(serial: u128) -> SerialNumber {
    SerialNumber::from_slice(&serial.to_be_bytes())
}

fn date(time: Timestamp) -> Result<OffsetDateTime, Error> {
    OffsetDateTime::from_unix_timestamp(time.as_second()).map_err(Error::signing)
}
