//! Creates directories that survive a power failure.

use std::fs::{self, DirBuilder, File};
use std::io::{
    self,
    ErrorKind::{InvalidInput, PermissionDenied},
};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Makes `dir`, for its owner only, where it is missing. Its name and those of all above it are on the disk when this returns.
pub(crate) fn make_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // Also those that were there: whoever made them may have been killed before this.
    for above in fs::canonicalize(dir)?.ancestors() {
        match File::open(above).and_then(|above| above.sync_all()) {
            // A read-only file system may have no sync, and a directory that this user may not read is not one that it made.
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
    fn what_cannot_be_synced_holds_up_nobody() {
        let unable = Path::new("/proc/self/fd");
        assert!(File::open(unable).unwrap().sync_all().is_err());
        make_dir(unable).unwrap();
    }
}
