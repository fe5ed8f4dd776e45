//! Short paths for Unix sockets. A socket address holds 107 bytes, and a container's directory alone takes 88 of them.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// A path to a socket through an open descriptor of its directory, as `/proc/PID/fd/N/NAME`. Any
/// root process can use the path, but only while this `SocketPath` exists. So pass it by reference:
/// a function that takes ownership may drop the `SocketPath` before connecting.
pub struct SocketPath {
    _directory: File,
    path: PathBuf,
}

impl SocketPath {
    pub fn of(socket: &Path) -> io::Result<Self> {
        let (Some(parent), Some(name)) = (socket.parent(), socket.file_name()) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let directory = File::open(parent)?;
        let link = format!("/proc/{}/fd/{}", std::process::id(), directory.as_raw_fd());
        Ok(Self {
            _directory: directory,
            path: Path::new(&link).join(name),
        })
    }
}

impl AsRef<Path> for SocketPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn a_socket_in_a_long_directory_is_reachable() {
        let top = tempfile::tempdir().unwrap();
        let directory = top.path().join("d".repeat(200));
        std::fs::create_dir(&directory).unwrap();
        let socket = directory.join("x4194304-18446744073709551615.sock");
        assert!(UnixListener::bind(&socket).is_err());
        let _listener = UnixListener::bind(SocketPath::of(&socket).unwrap()).unwrap();
        assert!(socket.exists());
        UnixStream::connect(SocketPath::of(&socket).unwrap()).unwrap();
    }
}
