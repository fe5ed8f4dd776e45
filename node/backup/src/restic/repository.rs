//! Decides whether the restic repository of a PersistentVolumeClaim may be created.
//!
//! `restic init` can destroy an existing repository. Version 0.14 replaces the config and adds a
//! key whenever it cannot read the config from S3, and versions before 0.17 do so if the config is
//! missing. So `restic init` runs only after the storage backend has confirmed that there is no
//! repository. A failed request does not count as a confirmation.

use crate::error::JobError;
use crate::restic::listing::Listing;
use crate::restic::snapshot::Snapshot;

/// The exit code for a missing config, since restic 0.17.
const EXIT_NO_REPOSITORY: i32 = 10;
/// Earlier versions report a missing config only by a message, which contains one of these causes.
const NO_CONFIG_MESSAGES: [&str; 3] = [
    "/config: no such file or directory",
    "Stat: The specified key does not exist",
    "Stat: The specified bucket does not exist",
];

/// Returns the repository's snapshots, and creates the repository if it does not exist.
///
/// `listing` is the result of listing the repository's keys and snapshots without restic:
///
/// - `Empty` and `Occupied` say whether there are any.
/// - `Unknown` means that the listing failed. Only restic 0.17 or later may then create the
///   repository, because its `init` lists the keys itself, and fails unless there are none.
/// - `NotS3` means that something other than an S3 store responded, such as a proxy. restic would
///   mistake a proxy's 404 for a missing config.
pub(crate) fn open_or_create(
    listing: Listing,
    snapshots: impl Fn() -> Result<Vec<Snapshot>, JobError>,
    init: impl FnOnce() -> Result<(), JobError>,
) -> Result<Vec<Snapshot>, JobError> {
    if listing != Listing::Empty {
        match snapshots() {
            // The config is missing, so the repository may have to be created.
            Err(error) if listing != Listing::NotS3 && lacks_config(&error) => {
                if listing == Listing::Unknown && !has_no_repository_code(&error) {
                    return Err(JobError::ListingFailed);
                }
            }
            result => return result,
        }
    }
    if listing == Listing::Occupied {
        return Err(JobError::NoConfig);
    }
    match init() {
        Ok(()) => Ok(Vec::new()),
        // Another node may have created the repository since the listing.
        Err(error) => snapshots().or(Err(error)),
    }
}

/// Whether restic has exited with [`EXIT_NO_REPOSITORY`], which also shows its version.
fn has_no_repository_code(error: &JobError) -> bool {
    matches!(error, JobError::Program { status, .. } if status.code() == Some(EXIT_NO_REPOSITORY))
}

fn lacks_config(error: &JobError) -> bool {
    let JobError::Program { output, .. } = error else {
        return false;
    };
    has_no_repository_code(error)
        || NO_CONFIG_MESSAGES
            .iter()
            .any(|cause| output.contains(cause))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::ExitStatus;

    use super::*;

    fn failure(code: i32, cause: &str) -> JobError {
        JobError::Program {
            program: "restic".into(),
            status: ExitStatus::from_raw(code << 8),
            output: format!(
                "Fatal: unable to open config file: {cause}; Is there a repository at the following location?"
            ),
        }
    }

    #[test]
    fn only_a_repository_that_does_not_exist_is_created() {
        // restic's exit code and message, and whether they show that the repository is missing.
        for (code, cause, is_missing) in [
            (1, "Stat: The specified key does not exist.", true),
            (1, "Stat: The specified bucket does not exist", true),
            (1, "stat /mnt/a/b/config: no such file or directory", true),
            (10, "any text", true),
            (1, "Stat: Access Denied.", false),
            (1, "Stat: 503 Service Unavailable", false),
            (1, "Stat: dial tcp: lookup s3.example: no such host", false),
            (1, "stat /mnt/a/b/config: input/output error", false),
            (12, "wrong password or no key found", false),
        ] {
            for (listing, is_created) in [
                (Listing::Empty, true),
                (Listing::Unknown, code == EXIT_NO_REPOSITORY),
                (Listing::Occupied, false),
                (Listing::NotS3, false),
            ] {
                let created = Cell::new(false);
                let init = || {
                    created.set(true);
                    Ok(())
                };
                let result = open_or_create(listing, || Err(failure(code, cause)), init);
                assert_eq!(created.get(), is_created, "{listing:?}, {cause}");
                assert_eq!(result.is_ok(), is_created, "{listing:?}, {cause}");
                let is_damage = listing == Listing::Occupied && is_missing;
                assert_eq!(result.is_err_and(|error| error.is_damage()), is_damage);
            }
        }
    }

    #[test]
    fn a_repository_that_appeared_after_the_listing_is_used() {
        let init = || Err(failure(1, "already initialized"));
        assert!(open_or_create(Listing::Empty, || Ok(Vec::new()), init).is_ok());
    }
}
