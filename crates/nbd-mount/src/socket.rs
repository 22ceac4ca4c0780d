//! The Unix socket of a driver.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use tokio::net::{UnixListener, UnixSocket};

/// Listens at `path`, for this user only. Replaces the socket of a process that has ended.
///
/// # Errors
/// Another process listens there, the path names another kind of file, or it cannot be created.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    let is_refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
    if is_socket && UnixStream::connect(path).is_err_and(is_refused) {
        fs::remove_file(path)?;
    }
    path.parent().map(fs::create_dir_all).transpose()?;
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    // Nobody can connect yet, so the default rights were never in effect.
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    socket.listen(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_stale_socket_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let [socket, file] = ["new/socket", "file"].map(|name| directory.path().join(name));
        let first = listen(&socket).unwrap();
        assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(listen(&socket).unwrap_err().kind(), ErrorKind::AddrInUse);
        drop(first);
        listen(&socket).unwrap();
        fs::write(&file, "kept").unwrap();
        assert!(listen(&file).is_err());
        assert_eq!(fs::read(file).unwrap(), b"kept");
    }
}
