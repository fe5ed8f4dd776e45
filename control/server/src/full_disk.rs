//! Recognizes the errors that a full disk causes, and explains those of a disk without inodes.

use caravel_api::ApiError;
use caravel_store::CommitError;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Whether a file or the datastore refused a write for lack of space.
pub(crate) fn is_cause_of(error: &anyhow::Error) -> bool {
    let is_full = |kind| matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    error.chain().any(|cause| {
        let (file, api) = (
            cause.downcast_ref::<io::Error>(),
            cause.downcast_ref::<ApiError>(),
        );
        file.is_some_and(|error| is_full(error.kind()))
            || api.is_some_and(|error| error.code == 507)
            || matches!(cause.downcast_ref(), Some(CommitError::Full(_)))
    })
}

/// Adds to `error` that one of `dirs` has no free inodes. The kernel reports that like a lack of
/// blocks, although `df` shows free space.
pub(crate) fn with_inode_hint(error: anyhow::Error, dirs: &[&Path]) -> anyhow::Error {
    let lacks_inodes = |dir: &Path| {
        let mut disks = dir.ancestors().map(nix::sys::statvfs::statvfs);
        let disk = disks.find_map(Result::ok);
        disk.is_some_and(|disk| disk.files() > 0 && disk.files_available() == 0)
    };
    match dirs.iter().find(|dir| lacks_inodes(dir)) {
        Some(dir) => error.context(format!(
            "the file system of {} has no free inodes (see `df -i`), so delete some files there",
            dir.display()
        )),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_space_is_recognized_below_any_context() {
        let cases: [(anyhow::Error, bool); 5] = [
            (io::Error::from(ErrorKind::StorageFull).into(), true),
            (ApiError::new(507, "", "full").into(), true),
            (CommitError::Full(String::new()).into(), true),
            (ApiError::new(503, "", "no quorum").into(), false),
            (io::Error::from(ErrorKind::NotFound).into(), false),
        ];
        for (error, expected) in cases {
            assert_eq!(is_cause_of(&error.context("write")), expected);
        }
    }
}
