//! Assigns each pod with a user namespace its own range of host UIDs and GIDs.
//!
//! A range is reserved by a symlink. The symlink's name is the range's first ID, and its target is
//! the pod's `metadata.uid`. A reboot deletes these symlinks, so a pod may then get another range.
//! That is harmless, because volumes use ID-mapped mounts, so no file on disk has an ID from a
//! range.

use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::state::UserNamespace;

/// The default range is above the IDs that `useradd` and systemd assign. It is below 2^31, because
/// some programs fail with higher IDs.
const DEFAULT: Range<u32> = 0x7000_0000..0x7FFE_0000;

/// The directory of the symlinks, which is beside the directory of the sandboxes.
fn directory(sandbox: &Path) -> PathBuf {
    sandbox
        .parent()
        .unwrap_or(sandbox)
        .with_file_name("id-ranges")
}

/// Reserves a free range of `UserNamespace::COUNT` (65536) IDs, and returns its first ID. The range is a
/// part of the subordinate IDs of the user `kubelet` if it has any, and otherwise of `DEFAULT`.
pub fn reserve(sandbox: &Path, pod_uid: &str) -> io::Result<u32> {
    let read = |path| kubelet_range(&fs::read_to_string(path).unwrap_or_default());
    let ids = match (read("/etc/subuid"), read("/etc/subgid")) {
        (Ok(users), Ok(groups)) if users == groups => users.unwrap_or(DEFAULT),
        _ => {
            return Err(io::Error::other(
                "the user kubelet needs the same single range in /etc/subuid and /etc/subgid, \
                with a start and a length that are multiples of 65536 and not 0",
            ));
        }
    };
    let directory = directory(sandbox);
    fs::create_dir_all(&directory)?;
    for first in ids.step_by(UserNamespace::COUNT as usize) {
        match std::os::unix::fs::symlink(pod_uid, directory.join(first.to_string())) {
            Ok(()) => return Ok(first),
            // Another pod has this range.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::other("every range of user IDs is in use"))
}

pub fn release(sandbox: &Path, pod_uid: &str) -> io::Result<()> {
    let Ok(entries) = fs::read_dir(directory(sandbox)) else {
        return Ok(());
    };
    for entry in entries.flatten() {
        if fs::read_link(entry.path()).is_ok_and(|owner| owner == Path::new(pod_uid)) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Parses `/etc/subuid` or `/etc/subgid`, and returns the range of the user `kubelet`, from which
/// the kubelet assigns IDs to pods. Fails if the range is invalid, or if that user has several
/// ranges.
fn kubelet_range(text: &str) -> Result<Option<Range<u32>>, ()> {
    let mut lines = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix("kubelet:"));
    let Some(line) = lines.next() else {
        return Ok(None);
    };
    let has_several_ranges = lines.next().is_some();
    match parse_range(line) {
        Some(range) if !has_several_ranges => Ok(Some(range)),
        _ => Err(()),
    }
}

/// Parses `START:LENGTH`. Both numbers must be positive multiples of `UserNamespace::COUNT`.
fn parse_range(text: &str) -> Option<Range<u32>> {
    let (start_text, length_text) = text.split_once(':')?;
    let start: u32 = start_text.parse().ok()?;
    let length: u32 = length_text.parse().ok()?;
    let is_valid = |number: u32| number > 0 && number.is_multiple_of(UserNamespace::COUNT);
    if !is_valid(start) || !is_valid(length) {
        return None;
    }
    let end = start.checked_add(length)?;
    Some(start..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kubelets_range_is_used_if_it_is_valid() {
        for (text, range) in [
            ("me:100000:65536\n", Ok(None)),
            (
                "me:1:2\r\nkubelet:65536:131072\r\n",
                Ok(Some(65536..196_608)),
            ),
            // The range includes root.
            ("kubelet:0:65536", Err(())),
            // The start is not a multiple of 65536.
            ("kubelet:100000:65536", Err(())),
            // The end overflows 32 bits.
            ("kubelet:4294901760:131072", Err(())),
            ("kubelet:65536:65536\nkubelet:131072:65536", Err(())),
        ] {
            assert_eq!(kubelet_range(text), range, "{text}");
        }
    }

    #[test]
    fn a_range_belongs_to_one_pod_until_it_is_released() {
        let run = tempfile::tempdir().unwrap();
        let sandbox = run.path().join("sandboxes/any");
        let first = reserve(&sandbox, "a").unwrap();
        assert_eq!(
            reserve(&sandbox, "b").unwrap(),
            first + UserNamespace::COUNT
        );
        release(&sandbox, "a").unwrap();
        assert_eq!(reserve(&sandbox, "c").unwrap(), first);
        assert_eq!(
            reserve(&sandbox, "d").unwrap(),
            first + 2 * UserNamespace::COUNT
        );
    }
}
