//! Splits PEM files into their blocks.
//!
//! The parser of rustls silently skips a block whose first line is indented, cut off, or joined to
//! the previous line. Here, each block is read, or the whole file is refused.

use rustls::pki_types::pem::{PemObject, SectionKind};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";

/// Why a PEM file is refused. Blocks count from 1. The text never quotes the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    #[error("PEM block {0} is incomplete or damaged; copy the file again")]
    Damaged(usize),
    #[error("PEM block {0} is no plain certificate, key or revocation list; convert or remove it")]
    Unsupported(usize),
}

/// The blocks of `text`, each in a form that all parsers read. Text between blocks is a comment.
///
/// # Errors
/// A block lacks its first or last line.
pub fn blocks(text: &str) -> Result<Vec<String>, PemError> {
    // Joining files leaves their byte order marks in the middle, and adds no missing line break.
    let text = text.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ");
    let (mut blocks, mut open) = (Vec::new(), None::<String>);
    let mut last_line = "";
    for line in text.split(['\r', '\n']).map(str::trim) {
        match &mut open {
            None if line.starts_with(BEGIN) => open = Some(format!("{line}\n")),
            None if !line.starts_with(END) => {}
            Some(block) if !line.contains(BEGIN) => {
                block.extend([line, "\n"]);
                blocks.extend(open.take_if(|_| line.starts_with(END)));
            }
            _ => return Err(PemError::Damaged(blocks.len() + 1)),
        }
        last_line = line;
    }
    if open.is_some() || (!last_line.is_empty() && BEGIN.starts_with(last_line)) {
        return Err(PemError::Damaged(blocks.len() + 1));
    }
    Ok(blocks)
}

/// All objects of one kind. A file may also hold other kinds, such as a key beside a certificate.
pub(crate) fn objects<T: PemObject>(text: &str) -> Result<Vec<T>, PemError> {
    let mut found = Vec::new();
    for (number, block) in (1..).zip(blocks(text)?) {
        // OpenSSL puts the parameters of a curve before a key.
        if has_passphrase(&block) || block.contains(" PARAMETERS-----") {
            continue;
        }
        match <(SectionKind, Vec<u8>)>::pem_slice_iter(block.as_bytes()).next() {
            Some(Ok((kind, der))) => found.extend(T::from_pem(kind, der)),
            Some(Err(_)) => return Err(PemError::Damaged(number)),
            None => return Err(PemError::Unsupported(number)),
        }
    }
    Ok(found)
}

/// Whether `text` has an encrypted key, in PKCS #8 or in the older format of RFC 1421.
pub(crate) fn has_passphrase(text: &str) -> bool {
    text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED")
}
