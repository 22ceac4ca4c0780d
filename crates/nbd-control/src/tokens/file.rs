//! The token file, which has one `ROLE:NAME:TOKEN` or `ROLE/PROJECT:NAME:TOKEN` in each line.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use nbd_access::{Principal, Project};
use nbd_api::text::is_invisible;

use super::{Role, TokenOwner};
use crate::limits::{TOKEN_FILE_BYTES_MAX, TOKENS_MAX};

/// Why a token file is unusable. The messages never contain a token.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    #[error("cannot read the token file {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{path}:{line}: {problem}; a line is reader:NAME:TOKEN or admin:NAME:TOKEN")]
    Line {
        path: PathBuf,
        /// Starts at 1.
        line: usize,
        problem: &'static str,
    },
    #[error("the token file {path} has more than {TOKENS_MAX} tokens")]
    TooMany { path: PathBuf },
    #[error("cannot write the token file {path}")]
    Write { path: PathBuf, source: io::Error },
    #[error("the name of a token must not be empty, or contain colons or invisible characters")]
    InvalidName,
}

/// The tokens of the valid lines, and the first problem of the file.
#[derive(Debug)]
pub(super) struct Content {
    pub(super) entries: Vec<Entry>,
    pub(super) error: Option<TokenFileError>,
}

pub(super) struct Entry {
    pub(super) identity: TokenOwner,
    pub(super) token: String,
}

impl fmt::Debug for Entry {
    /// Omits the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry").field("identity", &self.identity).finish_non_exhaustive()
    }
}

/// Appends a token of 256 random bits to the file, and returns it. An existing file keeps its owner
/// and mode. A new one is private.
///
/// # Errors
/// The name or the file is invalid, or the write fails. The file then keeps its content.
pub fn create_token(
    path: &Path,
    role: Role,
    project: Option<&Project>,
    name: &str,
) -> Result<String, TokenFileError> {
    if name.is_empty() || name.contains(|c| c == ':' || is_invisible(c)) {
        return Err(TokenFileError::InvalidName);
    }
    let failed = |source| TokenFileError::Write { path: path.to_owned(), source };
    let opened = File::options().read(true).append(true).create(true).mode(0o600).open(path);
    let mut file = opened.map_err(failed)?;
    let before = file.lock().and_then(|()| file.metadata()).map_err(failed)?;
    if !before.is_file() {
        return Err(failed(io::Error::other("it is not a regular file")));
    }
    let text = read_text(&file).map_err(failed)?;
    let line_break = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
    let role = match role {
        Role::Reader => "reader",
        Role::Admin => "admin",
    };
    let token = format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());
    let project = project.map(|project| format!("/{project}")).unwrap_or_default();
    let line = format!("{line_break}{role}{project}:{name}:{token}\n");
    parse(path, &(text + &line)).error.map_or(Ok(()), Err)?;
    if let Err(error) = file.write_all(line.as_bytes()).and_then(|()| file.sync_all()) {
        // A part of the line would be a short, valid token.
        let _ = file.set_len(before.len());
        return Err(failed(error));
    }
    Ok(token)
}

pub(super) fn read(path: &Path) -> Content {
    match File::open(path).and_then(|file| read_text(&file)) {
        Ok(text) => parse(path, &text),
        Err(source) => {
            let error = TokenFileError::Read { path: path.to_owned(), source };
            Content { entries: Vec::new(), error: Some(error) }
        }
    }
}

fn read_text(file: &File) -> io::Result<String> {
    let mut bytes = Vec::new();
    if file.take(TOKEN_FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > TOKEN_FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    // A comment in another encoding must not invalidate the tokens.
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Skips byte order marks, blank lines and `#` comments.
fn parse(path: &Path, text: &str) -> Content {
    // With CR alone as the line end, a comment would hide all later lines.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let lines = (1..).zip(text.lines().map(|line| line.trim_start_matches('\u{feff}').trim()));
    let (mut entries, mut error) = (Vec::<Entry>::new(), None);
    for (line, text) in lines.filter(|(_, text)| !text.is_empty() && !text.starts_with('#')) {
        if entries.len() == TOKENS_MAX {
            error.get_or_insert_with(|| TokenFileError::TooMany { path: path.to_owned() });
            break;
        }
        let problem = match entry(text) {
            Ok(entry) if entries.iter().all(|other| other.token != entry.token) => {
                entries.push(entry);
                continue;
            }
            Ok(_) => "the same token appears in an earlier line",
            Err(problem) => problem,
        };
        error.get_or_insert_with(|| TokenFileError::Line { path: path.to_owned(), line, problem });
    }
    Content { entries, error }
}

fn entry(line: &str) -> Result<Entry, &'static str> {
    let mut parts = line.splitn(3, ':');
    let mut rights = parts.next().unwrap_or_default().splitn(2, '/');
    let role = match rights.next() {
        Some("reader") => Role::Reader,
        Some("admin") => Role::Admin,
        Some(role) if matches!(role.trim_end(), "reader" | "admin") => {
            return Err("a space follows the role: remove it");
        }
        _ => return Err("the line has no role"),
    };
    let project = rights.next().map(str::parse).transpose();
    let project = project.map_err(|_| "the role is followed by an invalid project")?;
    let name = parts.next().filter(|name| !name.is_empty()).ok_or("the line has no name")?;
    let token = parts.next().filter(|token| !token.is_empty()).ok_or("the line has no token")?;
    if let Some((before, after)) = token.split_once(char::is_whitespace) {
        return Err(if before.is_empty() {
            "a space precedes the token: remove it"
        } else if after.trim_start().starts_with('#') {
            "a space and a comment follow the token: move the comment to its own line"
        } else {
            "the token contains a space"
        });
    }
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("the token must be visible ASCII");
    }
    let identity = TokenOwner { principal: Principal { project, name: name.to_owned() }, role };
    Ok(Entry { identity, token: token.to_owned() })
}
