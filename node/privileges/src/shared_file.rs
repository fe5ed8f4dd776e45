//! Lets root use a socket or a directory that an unprivileged service has created, without
//! following a symlink that the service has put in place of that file.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

pub struct SharedFile(File);

impl SharedFile {
    /// Opens the file. If `path` itself is a symlink, root is assumed to have made it, and it is
    /// followed. If the target is a second symlink, the service may have made the second one, so
    /// the call fails with `ELOOP`.
    pub fn open(path: &Path) -> io::Result<Self> {
        let target = std::fs::read_link(path).unwrap_or_else(|_| path.to_owned());
        let file = OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_PATH | libc::O_NOFOLLOW)
            .open(target)?;
        if file.metadata()?.is_symlink() {
            return Err(io::Error::from_raw_os_error(libc::ELOOP));
        }
        Ok(Self(file))
    }

    /// A path to the opened file, which is valid while this value exists.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}
