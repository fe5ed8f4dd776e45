//! Detects file metadata that a backup and restore with restic would silently change.

use std::ops::RangeInclusive;

use caravel_tree::Entry;
use rustix::fs::{FileType, readlinkat};

/// The first version of restic that preserves symlink targets that are not UTF-8.
const KEEPS_ALL_TARGETS: (u32, u32) = (0, 16);
/// The modification times, in Unix seconds, that restic can restore. It uses a signed number of
/// nanoseconds, which covers the years 1678 to 2261.
const RESTORABLE_MTIMES: RangeInclusive<i64> =
    i64::MIN / 1_000_000_000..=i64::MAX / 1_000_000_000 - 1;

/// The name of one affected file for each kind of loss.
#[derive(Default)]
pub(crate) struct Losses {
    link: Option<String>,
    time: Option<String>,
}

impl Losses {
    pub fn add(&mut self, entry: &Entry<'_>) {
        let name = || format!("{:.60}", entry.name.to_string_lossy());
        if self.link.is_none()
            && entry.file_type() == FileType::Symlink
            && readlinkat(entry.parent, entry.name, Vec::new())
                .is_ok_and(|target| target.to_str().is_err())
        {
            self.link = Some(name());
        }
        if self.time.is_none() && !RESTORABLE_MTIMES.contains(&entry.stat.stx_mtime.tv_sec) {
            self.time = Some(name());
        }
    }

    /// Returns a warning for each loss. `version` returns restic's version, and is called only if
    /// needed.
    pub fn warnings<E>(
        self,
        version: impl FnOnce() -> Result<(u32, u32), E>,
    ) -> Result<Vec<String>, E> {
        let mut warnings = Vec::new();
        if let Some(name) = self.link
            && version()? < KEEPS_ALL_TARGETS
        {
            warnings.push(format!(
                "the target of the symbolic link {name:?} is not UTF-8, and a restore will change it: install restic 0.16 or later"
            ));
        }
        warnings.extend(self.time.map(|name| {
            format!(
                "the time of {name:?} is before 1678 or after 2261, and a restore will change it"
            )
        }));
        Ok(warnings)
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn only_metadata_that_the_installed_restic_version_loses_is_reported() {
        let year = |year: u64| UNIX_EPOCH + Duration::from_secs((year - 1970) * 31_556_952);
        for (target, modified, version, expected) in [
            ("café".as_bytes(), year(2200), (0, 14), ""),
            (b"caf\xe9", year(2200), (0, 14), "not UTF-8"),
            (b"caf\xe9", year(2200), (0, 16), ""),
            (b"cafe", year(2400), (0, 18), "after 2261"),
        ] {
            let top = tempfile::tempdir_in("/dev/shm").unwrap();
            std::os::unix::fs::symlink(OsStr::from_bytes(target), top.path().join("link")).unwrap();
            let file = std::fs::File::create(top.path().join("file")).unwrap();
            file.set_modified(modified).unwrap();
            let mut losses = Losses::default();
            crate::volume::scan::walk(top.path(), &crate::Control::default(), |entry| {
                losses.add(entry);
                Ok(())
            })
            .unwrap();
            let warnings = losses.warnings(|| Ok::<_, ()>(version)).unwrap().concat();
            assert_eq!(warnings.is_empty(), expected.is_empty(), "{warnings}");
            assert!(warnings.contains(expected), "{warnings}");
        }
    }
}
