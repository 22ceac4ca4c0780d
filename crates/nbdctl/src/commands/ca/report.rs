//! What `nbdctl ca` prints: tables, JSON, and the hints for errors.

use anyhow::Context as _;
use jiff::Timestamp;
use nbd_ca::{Certificate, Error, Issuer};

use crate::failure::{CONFLICT, FAILED, Failure, NOT_FOUND};
use crate::output::{Cell, Column, Output, Style};

/// The result of a command. The text says what the operator does next.
#[derive(Debug)]
pub(super) enum Report {
    List(Vec<Certificate>),
    Issued(Certificate, String),
    Changed(Vec<Certificate>, String),
    Issuers(Vec<Issuer>, String),
}

impl Report {
    pub(super) fn print(&self, out: &mut Output) -> Result<(), Failure> {
        if out.is_json() {
            let json = match self {
                Self::List(all) | Self::Changed(all, _) => serde_json::to_string_pretty(all),
                Self::Issued(one, _) => serde_json::to_string_pretty(one),
                Self::Issuers(all, _) => serde_json::to_string_pretty(all),
            };
            return out.print(&(json.context("encode the result as JSON")? + "\n"));
        }
        let advice = match self {
            Self::List(all) => return print_certificates(out, all),
            Self::Issued(one, advice) => {
                print_certificates(out, std::slice::from_ref(one)).map(|()| advice.as_str())
            }
            Self::Changed(all, advice) => print_certificates(out, all).map(|()| advice.as_str()),
            Self::Issuers(all, advice) => print_issuers(out, all).map(|()| advice.as_str()),
        };
        // Standard output has only the table, so that `--output name` suits scripts.
        for line in advice?.lines() {
            nbd_service::stderr::print_line(line);
        }
        Ok(())
    }
}

fn print_certificates(out: &mut Output, certificates: &[Certificate]) -> Result<(), Failure> {
    let columns = ["NAME", "ROLE", "STATE", "EXPIRES", "SERIAL", "DIRECTORY"].map(Column::left);
    let row = |certificate: &Certificate| {
        vec![
            certificate.name.as_str().into(),
            match &certificate.project {
                Some(project) => format!("{}/{project}", certificate.role).into(),
                None => certificate.role.as_str().into(),
            },
            state(certificate, out.now),
            day(certificate.expires_at),
            certificate.serial.as_str().into(),
            match certificate.directory.as_os_str().is_empty() {
                true => Cell::none(),
                false => certificate.directory.display().to_string().into(),
            },
        ]
    };
    let rows = certificates.iter().map(row).collect();
    out.print_rows(columns.into(), rows)
}

fn print_issuers(out: &mut Output, issuers: &[Issuer]) -> Result<(), Failure> {
    let row = |issuer: &Issuer| {
        let signs = if issuer.signs { "yes" } else { "no" };
        vec![issuer.id.as_str().into(), signs.into(), day(issuer.expires_at)]
    };
    let columns = ["CA", "SIGNS", "EXPIRES"].map(Column::left);
    out.print_rows(columns.into(), issuers.iter().map(row).collect())
}

fn state(certificate: &Certificate, now: Timestamp) -> Cell {
    let left = certificate.expires_at.duration_since(now);
    let lifetime = certificate.expires_at.duration_since(certificate.issued_at);
    if certificate.revoked_at.is_some() {
        Cell::new("revoked", Style::Dim)
    } else if left.is_negative() {
        Cell::new("expired", Style::Bad)
    } else if certificate.superseded {
        Cell::new("superseded", Style::Dim)
    } else if left.unsigned_abs() < nbd_tls::warning_time(lifetime.unsigned_abs()) {
        Cell::new("expiring", Style::Warn)
    } else {
        Cell::new("valid", Style::Good)
    }
}

fn day(time: Timestamp) -> Cell {
    time.strftime("%Y-%m-%d").to_string().into()
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        let (code, hint) = match error {
            Error::InvalidName { .. } => return Self::usage(message),
            Error::SimilarName { .. } | Error::OtherProject(_) | Error::NotReplaced { .. } => {
                return Self::new(CONFLICT, message);
            }
            Error::Missing(_) => (
                NOT_FOUND,
                "name the CA with --dir: that of `nbdctl up` is `tls` in its data directory, such \
                 as data/tls; only a cluster without a CA needs `nbdctl ca init`",
            ),
            Error::Unknown(_) => (NOT_FOUND, "`nbdctl ca list --all` shows all certificates"),
            Error::Exists(_) => (CONFLICT, "choose another --dir, or change the CA with --next"),
            Error::NameTaken { .. } => (CONFLICT, "`nbdctl ca renew NAME` replaces a certificate"),
            Error::Revoked(_) => (CONFLICT, "`nbdctl ca issue` gives the name a new certificate"),
            Error::ChangeInProgress | Error::OldCaInUse(_) => {
                (CONFLICT, "run `nbdctl ca renew`, copy the directories, then `nbdctl ca retire`")
            }
            Error::NoChange | Error::CaExpired => {
                (CONFLICT, "`nbdctl ca init --next` starts a change of the CA")
            }
            Error::Shared => (CONFLICT, "`nbdctl ca rotate` changes the CA of a running cluster"),
            _ => return Self::new(FAILED, message),
        };
        Self::new(code, message).hint(hint)
    }
}
