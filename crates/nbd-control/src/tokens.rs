//! Bearer tokens, from a file that is reloaded when it changes.
//!
//! A token is valid only while a valid line of the file has it. A mistake in another line, or the
//! loss of the file, must not keep a removed token alive.

mod file;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use nbd_access::Principal;
use parking_lot::RwLock;
use subtle::ConstantTimeEq as _;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use self::file::{Content, Entry, read};
pub use self::file::{TokenFileError, create_token};
use crate::limits::{TOKEN_BYTES_MIN, TOKENS_INTERVAL, TOKENS_SETTLE_TIME};
use crate::metrics;

/// What a token allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Role {
    /// Read-only access.
    Reader,
    /// Full access.
    Admin,
}

/// The owner of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TokenOwner {
    pub(crate) principal: Principal,
    pub(crate) role: Role,
}

/// The tokens loaded from a file. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct Tokens {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    /// The lock is never held across I/O.
    current: RwLock<LoadedTokens>,
}

#[derive(Debug)]
struct LoadedTokens {
    entries: Arc<[Entry]>,
    /// The version of the file that was last read.
    version: Option<FileVersion>,
    /// What is wrong with this version.
    error: Option<String>,
}

/// File metadata that reveals whether the content has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    modified: SystemTime,
    length: u64,
    inode: u64,
}

impl Tokens {
    /// Reads the file.
    ///
    /// # Errors
    /// See [`TokenFileError`].
    pub(crate) fn load(path: &Path) -> Result<Self, TokenFileError> {
        let before = version(path);
        let Content { entries, error } = read(path);
        error.map_or(Ok(()), Err)?;
        warn_of_weaknesses(path, &entries);
        // If the file changed during the read, the content may be partial. `None` forces a reload.
        let version = before.filter(|before| version(path) == Some(*before));
        let current = RwLock::new(LoadedTokens { entries: entries.into(), version, error: None });
        Ok(Self { inner: Arc::new(Inner { path: path.to_owned(), current }) })
    }

    /// What the last reload found wrong.
    pub(crate) fn reload_error(&self) -> Option<String> {
        self.inner.current.read().error.clone()
    }

    pub(crate) fn has_projects(&self) -> bool {
        self.inner.current.read().entries.iter().any(|it| it.identity.principal.project.is_some())
    }

    /// Finds the owner of `token`. To prevent timing attacks, the time does not depend on whether
    /// or where a token of this length matches.
    pub(crate) fn find(&self, token: &str) -> Option<TokenOwner> {
        let entries = Arc::clone(&self.inner.current.read().entries);
        let mut found = None;
        for entry in &*entries {
            if bool::from(entry.token.as_bytes().ct_eq(token.as_bytes())) {
                found = Some(&entry.identity);
            }
        }
        found.cloned()
    }

    /// Polls the file and reloads it after a change.
    pub(crate) async fn follow(self, stop: CancellationToken) {
        loop {
            metrics::token_file_checked(self.reload_error().is_none());
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(TOKENS_INTERVAL) => {}
            }
            let tokens = self.clone();
            // The disk may hang, so read on the blocking pool. Requests keep using the loaded
            // tokens.
            if tokio::task::spawn_blocking(move || tokens.refresh()).await.is_err() {
                error!("token file check failed");
            }
        }
    }

    fn refresh(&self) {
        let path = &self.inner.path;
        let version = version(path);
        // A failed read is repeated, because its cause can end without a new version.
        if self.reload_error().is_none()
            && version.is_some()
            && version == self.inner.current.read().version
        {
            return;
        }
        let content = read(path);
        if content.error.is_some() {
            std::thread::sleep(TOKENS_SETTLE_TIME);
        }
        self.install(version, content);
    }

    /// Installs `content` if the file still matches `version`, which was taken before the read.
    /// Otherwise the read may have mixed two versions, and the next poll tries again.
    fn install(&self, version: Option<FileVersion>, content: Content) {
        let path = &self.inner.path;
        if self::version(path) != version {
            return;
        }
        let Content { entries, error } = content;
        let error = error.map(|error| format!("{:#}", anyhow::Error::from(error)));
        let tokens = entries.len();
        if error.is_none() {
            info!(path = %path.display(), tokens, "token file reloaded");
            warn_of_weaknesses(path, &entries);
        } else if error != self.reload_error() {
            error!(error, tokens, "token file reload failed: only its valid lines count");
        }
        *self.inner.current.write() = LoadedTokens { entries: entries.into(), version, error };
    }
}

fn warn_of_weaknesses(path: &Path, entries: &[Entry]) {
    use std::os::unix::fs::PermissionsExt as _;
    if fs::metadata(path).is_ok_and(|data| data.permissions().mode() & 0o077 != 0) {
        warn!(path = %path.display(), "the token file is accessible to other users");
    }
    if entries.is_empty() {
        warn!(path = %path.display(), "the token file has no token: nobody may use the API");
    }
    for entry in entries.iter().filter(|entry| entry.token.len() < TOKEN_BYTES_MIN) {
        let name = entry.identity.principal.to_string();
        warn!(name, "a token is short and easy to guess: replace it with `nbdctl token create`");
    }
}

/// Returns `None` if the file is missing or inaccessible.
fn version(path: &Path) -> Option<FileVersion> {
    use std::os::unix::fs::MetadataExt as _;
    let data = fs::metadata(path).ok()?;
    Some(FileVersion { modified: data.modified().ok()?, length: data.len(), inode: data.ino() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# ours\nreader:monitor:abc\n\nadmin:ops:s3:cret\n";

    fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tokens");
        fs::write(&path, text).unwrap();
        (directory, path)
    }

    #[test]
    fn tokens_have_a_name_and_a_role() {
        let (_directory, path) = file(FILE);
        let tokens = Tokens::load(&path).unwrap();
        let principal = Principal { project: None, name: "ops".to_owned() };
        let ops = TokenOwner { principal, role: Role::Admin };
        assert_eq!(tokens.find("s3:cret"), Some(ops));
        assert_eq!(tokens.find("abc").unwrap().role, Role::Reader);
        for wrong in ["", "ab", "abcd", "s3:cre7", "monitor"] {
            assert_eq!(tokens.find(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_byte_order_mark_and_crlf_are_accepted() {
        for text in ["\u{feff}admin:ops:abc\r\n", "\u{feff}# ours\r\n\r\nadmin:ops:abc\r\n"] {
            let (_directory, path) = file(text);
            assert!(Tokens::load(&path).unwrap().find("abc").is_some(), "{text:?}");
        }
    }

    #[test]
    fn a_carriage_return_ends_a_line() {
        let (_directory, path) = file(&FILE.replace('\n', "\r"));
        let tokens = Tokens::load(&path).unwrap();
        assert!(tokens.find("abc").is_some() && tokens.find("s3:cret").is_some());
    }

    #[test]
    fn bad_lines_are_named_without_their_token() {
        for (text, line, problem) in [
            ("root:a:hidden", 1, "no role"),
            ("\nadmin::hidden", 2, "no name"),
            ("admin/:a:hidden", 1, "project"),
            ("admin/a/b:a:hidden", 1, "project"),
            ("admin:a", 1, "no token"),
            ("admin:a:hidé", 1, "visible ASCII"),
            ("admin:a:hid den", 1, "contains a space"),
            ("admin:a:hidden # note", 1, "a space and a comment"),
            ("admin: a: hidden", 1, "a space precedes"),
            ("admin :a:hidden", 1, "a space follows"),
            ("admin:a:hidden\nreader:b:hidden", 2, "earlier line"),
        ] {
            let (_directory, path) = file(text);
            let error = Tokens::load(&path).unwrap_err().to_string();
            assert!(error.contains(&format!("tokens:{line}: ")), "{error}");
            assert!(error.contains(problem) && !error.contains("hid"), "{error}");
        }
    }

    #[test]
    fn only_the_valid_lines_of_a_changed_file_count() {
        let (_directory, path) = file(FILE);
        let tokens = Tokens::load(&path).unwrap();
        for (text, role, is_broken) in [
            (&b"# caf\xe9\nadmin:ops:abc\n"[..], Some(Role::Admin), false),
            (b"nonsense\nreader:ops:abc\n", Some(Role::Reader), true),
            (b"nonsense\n# reader:ops:abc\n", None, true),
            (b"admin:ops:abc", Some(Role::Admin), false),
            (b"", None, false),
        ] {
            fs::write(&path, text).unwrap();
            tokens.refresh();
            let found = tokens.find("abc").map(|owner| owner.role);
            assert_eq!((found, tokens.reload_error().is_some()), (role, is_broken));
        }
    }

    #[test]
    fn a_read_during_a_change_is_discarded() {
        let (_directory, path) = file(FILE);
        let tokens = Tokens::load(&path).unwrap();
        fs::write(&path, "admin:ops:half").unwrap();
        let before = version(&path);
        let half = read(&path);
        fs::write(&path, "admin:ops:half-and-half\n").unwrap();
        tokens.install(before, half);
        assert!(tokens.find("half").is_none() && tokens.find("abc").is_some());
        tokens.refresh();
        assert!(tokens.find("half-and-half").is_some());
    }

    #[test]
    fn a_token_is_never_shown() {
        let (_directory, path) = file(FILE);
        let shown = format!("{:?}", Tokens::load(&path).unwrap());
        assert!(shown.contains("monitor") && !shown.contains("s3:cret"), "{shown}");
    }
}
