//! Binds the CRI socket once for the life of the process.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::UnixListener;

/// The CRI's listening socket, which all clones share.
///
/// The agent restarts within its process after a certificate renewal or an address change. Binding
/// again would create a new socket file, and pods that have mounted the old file could no longer
/// connect. So each run of the agent reuses the same socket.
#[derive(Clone, Debug, Default)]
pub(crate) struct CriSocket(Arc<Mutex<Option<(PathBuf, net::UnixListener)>>>);

impl CriSocket {
    pub fn listen(&self, path: &Path) -> io::Result<UnixListener> {
        let mut bound = self.0.lock();
        let listener = match bound.take() {
            Some((earlier, listener)) if earlier == path && path.exists() => listener,
            _ => bind(path)?,
        };
        *bound = Some((path.to_owned(), listener.try_clone()?));
        UnixListener::from_std(listener)
    }
}

fn bind(path: &Path) -> io::Result<net::UnixListener> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o700))?;
    // A `hostPath` volume may have put a directory there.
    let _ = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
    let listener = net::UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_mounted_socket_file_survives_a_restart_of_the_agent() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cri.sock");
        let socket = CriSocket::default();
        drop(socket.clone().listen(&path).unwrap());
        // Like a bind mount, a hard link refers to the inode.
        let mounted = directory.path().join("mounted");
        fs::hard_link(&path, &mounted).unwrap();

        let _listener = socket.listen(&path).unwrap();
        assert!(net::UnixStream::connect(mounted).is_ok());
    }
}
