//! The working directory of a *resident* process: an unprivileged helper of the node daemon, such
//! as the DNS server. The process's user can reach no other file of the node (ADR 45).
//!
//! The directory is `COMMAND.d` in the node's run directory, such as `dns.d`. It holds the files
//! that the daemon gives the process, and only root can write there. `COMMAND.d/out` belongs to the
//! process. The daemon trusts nothing in `out`, and never follows a symlink there.

use caravel_host::files::Replacement;
use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown, lchown, symlink};
use std::path::{Path, PathBuf};

/// The subdirectory of the working directory that the process can write to.
pub(super) const OUT: &str = "out";
/// The size limit in bytes for a file read from `out`. It fits WireGuard's status for 5,000 nodes.
const MAX_OUTPUT_BYTES: u64 = 2 << 20;

pub(super) struct Directory {
    pub path: PathBuf,
    /// The number that is both the process's UID and its GID. `None` if it runs as the daemon's
    /// user.
    pub user: Option<u32>,
}

impl Directory {
    /// Creates the directory. For each name in `outputs`, it also creates a symlink in the run
    /// directory that points into `out`. A process of an earlier release, which ran as root, may
    /// have left a real file in the symlink's place. That file is moved into `out`.
    pub fn create(&self, outputs: &[&str]) -> io::Result<()> {
        let out = self.path.join(OUT);
        fs::create_dir_all(&out)?;
        // Both directories get the process's group, but only `out` gets its user.
        for (path, owner, mode) in [(&self.path, None, 0o750), (&out, self.user, 0o700)] {
            chown(path, owner, self.user)?;
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        for name in outputs {
            let link = self.path.with_file_name(name);
            match link.symlink_metadata() {
                Ok(found) if found.is_symlink() => continue,
                Ok(_) => {
                    lchown(&link, self.user, self.user)?;
                    // After the rollback of an upgrade, `out` may still have an older copy.
                    drop(fs::remove_dir_all(out.join(name)));
                    caravel_host::files::rename(&link, out.join(name))?;
                }
                Err(_) => {}
            }
            symlink(out.join(name), link)?;
        }
        Ok(())
    }

    /// Replaces a file for the process to read.
    pub fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let mut new = Replacement::new(self.path.join(name), 0o644)?;
        new.write_all(content)?;
        // Set the mode again, so that the process can read the file whatever the umask is. The
        // directory's own mode keeps other users out.
        new.file().set_permissions(Permissions::from_mode(0o644))?;
        new.commit_unflushed()
    }

    /// Copies `source` to `name`, or removes `name` if `source` cannot be read.
    pub fn copy_in(&self, source: &Path, name: &str) -> io::Result<()> {
        match (fs::read(source).ok(), fs::read(self.path.join(name)).ok()) {
            (new, old) if new == old => Ok(()),
            (Some(new), _) => self.write(name, &new),
            (None, _) => fs::remove_file(self.path.join(name)),
        }
    }

    /// Removes and returns a file that the process has written.
    pub fn take(&self, name: &str) -> Option<Vec<u8>> {
        let out = self.path.join(OUT);
        // The file is renamed first. Otherwise the process could replace it between the read and
        // the removal, and the new content would be lost.
        let taken = out.join("taken");
        caravel_host::files::rename(out.join(name), &taken).ok()?;
        let file = OpenOptions::new()
            .read(true)
            .custom_flags(O_NOFOLLOW | O_NONBLOCK)
            .open(&taken);
        drop(fs::remove_file(taken));
        let mut content = Vec::new();
        file.ok()?
            .take(MAX_OUTPUT_BYTES)
            .read_to_end(&mut content)
            .ok()?;
        Some(content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(run_dir: &Path) -> Directory {
        Directory {
            path: run_dir.join("dns.d"),
            user: None,
        }
    }

    #[test]
    fn output_files_are_bounded_and_symlinks_are_not_followed() {
        let run = tempfile::tempdir().unwrap();
        let directory = directory(run.path());
        directory.create(&[]).unwrap();
        let (secret, file) = (run.path().join("secret"), directory.path.join("out/file"));
        fs::write(&secret, "key").unwrap();
        symlink(&secret, &file).unwrap();
        assert_eq!(directory.take("file"), None);
        nix::unistd::mkfifo(&file, nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(directory.take("file"), Some(Vec::new()));
        fs::write(&file, vec![0; 3 << 20]).unwrap();
        assert_eq!(
            directory.take("file").unwrap().len() as u64,
            MAX_OUTPUT_BYTES
        );
        assert!(secret.exists() && directory.take("file").is_none());
    }

    #[test]
    fn a_lock_file_that_an_older_process_holds_stays_locked_when_it_is_moved() {
        let run = tempfile::tempdir().unwrap();
        let directory = directory(run.path());
        let held = fs::File::create(run.path().join("lock")).unwrap();
        held.lock_shared().unwrap();
        for _ in 0..2 {
            directory.create(&["lock", "socket"]).unwrap();
        }
        for path in [run.path().join("lock"), directory.path.join("out/lock")] {
            assert!(fs::File::open(path).unwrap().try_lock().is_err());
        }
    }

    #[test]
    fn opening_a_shared_file_does_not_follow_a_symlink_in_out() {
        let run = tempfile::tempdir().unwrap();
        let directory = directory(run.path());
        directory.create(&["honest", "link"]).unwrap();
        fs::create_dir(directory.path.join("out/honest")).unwrap();
        symlink("/etc", directory.path.join("out/link")).unwrap();
        let open = |name| caravel_privileges::SharedFile::open(&run.path().join(name));
        assert_eq!(
            fs::read_dir(open("honest").unwrap().path())
                .unwrap()
                .count(),
            0
        );
        assert!(open("link").is_err());
    }

    #[test]
    fn a_copy_is_updated_and_removed_with_its_source() {
        let run = tempfile::tempdir().unwrap();
        let (directory, source) = (directory(run.path()), run.path().join("source"));
        directory.create(&[]).unwrap();
        for content in [None, Some("a"), Some("b"), None] {
            match content {
                Some(text) => fs::write(&source, text).unwrap(),
                // The source does not exist yet in the first case.
                None => drop(fs::remove_file(&source)),
            }
            directory.copy_in(&source, "copy").unwrap();
            let copy = fs::read_to_string(directory.path.join("copy")).ok();
            assert_eq!(copy.as_deref(), content);
        }
    }
}
