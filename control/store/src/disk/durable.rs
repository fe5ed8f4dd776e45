//! Creates directories that survive a power failure.

use std::fs::{self, DirBuilder, File};
use std::io::{
    self,
    ErrorKind::{InvalidInput, PermissionDenied},
};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Creates `dir` with mode 0700 if it is missing, and syncs it and all its ancestors.
pub(crate) fn make_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // Existing directories are synced too: the process that created them may have been killed
    // before it synced them.
    for ancestor in fs::canonicalize(dir)?.ancestors() {
        match File::open(ancestor).and_then(|ancestor| ancestor.sync_all()) {
            // A read-only file system may not support syncing, and a directory that this user
            // cannot read was not created by this function.
            Err(error) if matches!(error.kind(), InvalidInput | PermissionDenied) => {}
            done => done?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_cannot_be_synced_is_accepted() {
        let unsyncable = Path::new("/proc/self/fd");
        assert!(File::open(unsyncable).unwrap().sync_all().is_err());
        make_dir(unsyncable).unwrap();
    }
}
