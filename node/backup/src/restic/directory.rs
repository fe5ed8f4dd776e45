//! Accesses a restic repository that is a directory and not an S3 bucket. A child process makes
//! the accesses, because the directory may be on a network file system that hangs.
//!
//! restic must write a lock and an index before it can delete anything, which fails on a full disk.
//! The repository therefore has a file of random bytes, the *reserve*. restic ignores that file. It
//! is deleted to make room when the disk is full.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;
use std::time::Duration;

use caravel_backup::job::Repository;

use crate::context::Context;
use crate::error::JobError;
use crate::program::{self, Event, Mount};
use crate::restic::listing::{self, Listing};

/// The name under which [`crate::program::init`] runs [`main`].
pub(crate) const PROGRAM: &str = "directory";
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const RESERVE: &str = "reserve";
/// The reserve is this many bytes larger than restic's index, up to [`MAX_RESERVE`].
const SPARE_BYTES: u64 = 256 << 10;
const MAX_RESERVE: u64 = 256 << 20;
/// The lines that the child process prints, and their meanings.
const LISTINGS: [(&str, Listing); 3] = [
    ("empty\n", Listing::Empty),
    ("occupied\n", Listing::Occupied),
    ("unknown\n", Listing::Unknown),
];

/// The action of [`visit`] on the reserve file.
#[derive(Clone, Copy)]
pub(crate) enum Reserve {
    Leave,
    Fill,
    Release,
}

/// Reports whether the repository is empty, and fills or releases its reserve. The repository is
/// the directory `BASE/NAMESPACE/CLAIM`, for one PersistentVolumeClaim.
///
/// Fails if the base directory is missing, for example because its file system is not mounted.
/// restic would otherwise create the directory on the node's own disk.
pub(crate) fn visit(
    context: &Context<'_>,
    repository: &Repository,
    reserve: Reserve,
) -> Result<Listing, JobError> {
    let action = match reserve {
        Reserve::Leave => "leave",
        Reserve::Fill => "fill",
        Reserve::Release => "release",
    };
    let mut command = program::command(context, PROGRAM, Mount::None)?;
    command.args([action, &repository.base, &repository.claim]);
    let mut listing = None;
    let result = program::run(context, command, STALL_TIMEOUT, |event| {
        if let Event::StdoutLine(line) = event {
            listing = LISTINGS
                .into_iter()
                .find(|(output, _)| output.as_bytes() == line)
                .map(|(_, meaning)| meaning);
        }
        Ok(())
    });
    let base = || repository.base.clone().into();
    match result {
        Ok(()) => listing.ok_or_else(|| JobError::NoDirectory(base())),
        Err(JobError::Stalled(_) | JobError::Blocked(_)) => Err(JobError::NoResponse(base())),
        Err(error) => Err(error),
    }
}

/// The child process of [`visit`]. Returns the line to print, which is empty if the base directory
/// does not exist.
pub(crate) fn main(args: &[OsString]) -> &'static str {
    let [action, base, claim] = args else {
        return "";
    };
    let base = Path::new(base);
    if !base.is_absolute() || !base.is_dir() {
        return "";
    }
    let repository = base.join(claim);
    let listing = list(&repository);
    if action == "release" {
        let _ = fs::remove_file(repository.join(RESERVE));
    } else if action == "fill" && listing == Listing::Occupied {
        // On a full disk, a partial reserve is kept.
        let _ = fill_reserve(&repository);
    }
    let output = LISTINGS.iter().find(|(_, known)| *known == listing);
    output.map_or("", |(line, _)| line)
}

fn list(repository: &Path) -> Listing {
    listing::classify(|folder| match fs::read_dir(repository.join(folder)) {
        Ok(entries) => entries
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<_>>()
            .or(Err(Listing::Unknown)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(_) => Err(Listing::Unknown),
    })
}

fn fill_reserve(repository: &Path) -> io::Result<()> {
    let mut wanted = SPARE_BYTES;
    for entry in fs::read_dir(repository.join("index"))? {
        wanted += entry?.metadata()?.len();
    }
    let mut options = File::options();
    options.append(true).create(true);
    // Never follow a symlink: others may be able to write to the directory, and this process is
    // root.
    std::os::unix::fs::OpenOptionsExt::custom_flags(&mut options, nix::libc::O_NOFOLLOW);
    let mut reserve = options.open(repository.join(RESERVE))?;
    let missing = wanted
        .min(MAX_RESERVE)
        .saturating_sub(reserve.metadata()?.len());
    // Write random bytes, because a compressing file system would allocate no space for zeros.
    io::copy(&mut File::open("/dev/urandom")?.take(missing), &mut reserve).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_with_a_key_or_a_snapshot_is_occupied() {
        let id = "0".repeat(64);
        for (file, expected) in [
            (format!("other/keys/{id}"), Listing::Empty),
            (format!("data/keys/{id}-tmp-1"), Listing::Empty),
            (format!("data/{RESERVE}"), Listing::Empty),
            (format!("data/keys/{id}"), Listing::Occupied),
            (format!("data/snapshots/{id}"), Listing::Occupied),
            ("data/keys".to_owned(), Listing::Unknown),
        ] {
            let base = tempfile::tempdir().unwrap();
            let path = base.path().join(&file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
            assert_eq!(list(&base.path().join("data")), expected, "{file}");
        }
    }

    #[test]
    fn the_reserve_grows_with_the_index() {
        let repository = tempfile::tempdir().unwrap();
        let repository = repository.path();
        fs::create_dir(repository.join("index")).unwrap();
        for index in [10, 10, 5000] {
            fs::write(repository.join("index/a"), vec![0; index]).unwrap();
            fill_reserve(repository).unwrap();
            let reserve = fs::metadata(repository.join(RESERVE)).unwrap();
            assert_eq!(reserve.len(), SPARE_BYTES + index as u64);
        }
    }
}
