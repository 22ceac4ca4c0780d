//! Bearer tokens and their files.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

/// Maximum size of a token file or configuration file.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// A bearer token for the control API. Never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(String);

/// A file or variable has no usable token.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct TokenError(String);

/// Where a client gets the token for each request.
#[derive(Debug, Clone)]
pub(crate) enum TokenSource {
    Fixed(Token),
    File(PathBuf),
}

impl Token {
    /// Takes the first line of `text`. Errors name `from` as its origin.
    ///
    /// # Errors
    /// The line is empty, or cannot be part of a header.
    pub fn new(text: &str, from: &str) -> Result<Self, TokenError> {
        // Editors on Windows start a file with a byte order mark.
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let token = text.lines().next().unwrap_or_default().trim();
        if token.is_empty() {
            return Err(TokenError(format!("{from} has no token")));
        }
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            let message = "a token may contain only visible ASCII characters";
            return Err(TokenError(format!("{from}: {message}")));
        }
        Ok(Self(token.to_owned()))
    }

    /// # Errors
    /// The file is unreadable, or its first line is no token.
    pub fn read(path: &Path) -> Result<Self, TokenError> {
        let from = path.display().to_string();
        let unreadable = |error| TokenError(format!("cannot read {from}: {error}"));
        Self::new(&read_small_file(path).map_err(unreadable)?, &from)
    }

    /// The value of an `Authorization` header.
    pub fn header(&self) -> String {
        format!("Bearer {}", self.0)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

impl TokenSource {
    pub(crate) fn current(&self) -> Result<Token, TokenError> {
        match self {
            Self::Fixed(token) => Ok(token.clone()),
            Self::File(path) => Token::read(path),
        }
    }
}

/// Reads a token file or configuration file.
///
/// # Errors
/// The file is unreadable, is not UTF-8, or is too large for such a file.
pub fn read_small_file(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)?;
    match text.len() as u64 > FILE_BYTES_MAX {
        true => Err(io::Error::other(format!("the file exceeds {FILE_BYTES_MAX} bytes"))),
        false => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<Token, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        Token::read(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn files_work_as_editors_save_them() {
        for text in ["secret", "secret\n", "\u{feff}secret\r\n", " secret\t\n# of Monday\n"] {
            assert_eq!(read(text.as_bytes()).unwrap().header(), "Bearer secret", "{text:?}");
        }
    }

    #[test]
    fn an_unusable_file_is_refused_without_showing_its_content() {
        let too_large = "secret\n".repeat(10_000);
        for (bytes, reason) in [
            (&b""[..], "has no token"),
            (b"\nsecret", "has no token"),
            (b"secret\rOther:1", "only visible ASCII"),
            (b"secret\xff", "cannot read"),
            (too_large.as_bytes(), "exceeds 65536 bytes"),
        ] {
            let error = read(bytes).unwrap_err();
            assert!(error.contains(reason) && !error.contains("secret"), "{error}");
        }
        assert_eq!(format!("{:?}", read(b"secret").unwrap()), "Token(..)");
    }
}
