//! Compares a mounted *view*, the frozen image of a volume that a backup uploads, with the
//! directory that it was taken from. A view has copies of only some files, and reads the other
//! files from the directory. The view becomes *stale* when such an uncopied file changes and is
//! then read through the view.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;

use super::*;

const BUDGET: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy)]
enum Operation {
    Write,
    WriteSparse,
    CreateDirectory,
    Rename,
    HardLink,
    Symlink,
    Remove,
    SetAttribute,
    SetMode,
}

/// An operation that is listed several times is chosen more often.
const OPERATIONS: [Operation; 12] = [
    Operation::Write,
    Operation::Write,
    Operation::Write,
    Operation::WriteSparse,
    Operation::CreateDirectory,
    Operation::CreateDirectory,
    Operation::Rename,
    Operation::HardLink,
    Operation::Symlink,
    Operation::Remove,
    Operation::SetAttribute,
    Operation::SetMode,
];
/// There are only a few paths, so that changes often affect the same file.
const PATHS: [&str; 8] = ["a", "b", "d", "e", "d/a", "d/e", "d/e/-\n", "e/b"];

/// Makes one change below the directory `top`. The numbers are indexes into `OPERATIONS` and
/// `PATHS`. An operation that is not possible does nothing.
fn change(top: &Path, (operation, path_index, destination_index): (u8, u8, u8)) {
    let path = top.join(PATHS[usize::from(path_index)]);
    let destination = top.join(PATHS[usize::from(destination_index)]);
    // This number varies the contents, sizes and modes.
    let byte = path_index * 8 + destination_index;
    // A path that does not exist counts as a file, so that a write creates it.
    let is_file = fs::symlink_metadata(&path).map_or(true, |found| found.is_file());
    let _ = match OPERATIONS[usize::from(operation)] {
        Operation::Write if is_file => fs::write(path, vec![byte; usize::from(byte) * 3000]),
        // Write one byte at a large offset, and set the length beyond it.
        Operation::WriteSparse if is_file => File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path)
            .and_then(|file| {
                file.write_all_at(&[byte], u64::from(byte) << 14)?;
                file.set_len(u64::from(byte) << 15 | 1)
            }),
        Operation::CreateDirectory => fs::create_dir(path),
        Operation::Rename => fs::rename(path, destination),
        Operation::HardLink => fs::hard_link(path, destination),
        Operation::Symlink => std::os::unix::fs::symlink("nowhere", path),
        Operation::Remove => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(path)),
        Operation::SetAttribute => xattr::set(path, "trusted.colour", &[byte]),
        Operation::SetMode if is_file => {
            fs::set_permissions(path, fs::Permissions::from_mode(0o4700 | u32::from(byte)))
        }
        _ => Ok(()),
    };
}

/// Returns the metadata and the contents of each file by path, which is everything that restic
/// saves. Contents that cannot be read are `None`.
fn describe(top: &Path) -> BTreeMap<PathBuf, (String, Option<Vec<u8>>)> {
    let mut found = BTreeMap::new();
    let mut waiting = vec![PathBuf::new()];
    while let Some(directory) = waiting.pop() {
        for entry in fs::read_dir(top.join(&directory)).unwrap() {
            let name = directory.join(entry.unwrap().file_name());
            let path = top.join(&name);
            let file = fs::symlink_metadata(&path).unwrap();
            let names = xattr::list(&path)
                .into_iter()
                .flatten()
                .filter(|name| name != "security.selinux");
            let attributes =
                Vec::from_iter(names.map(|name| (xattr::get(&path, &name).unwrap(), name)));
            let times = (file.modified().unwrap(), file.ctime(), file.ctime_nsec());
            let numbers = (
                file.ino(),
                file.mode(),
                file.nlink(),
                file.uid(),
                file.gid(),
                file.len(),
                file.rdev(),
            );
            let metadata = format!(
                "{numbers:?} {times:?} {attributes:?} {:?}",
                fs::read_link(&path).ok()
            );
            let contents = if file.is_file() {
                fs::read(&path).ok()
            } else {
                Some(Vec::new())
            };
            if file.is_dir() {
                waiting.push(name.clone());
            }
            found.insert(name, (metadata, contents));
        }
    }
    found
}

/// Takes a view that copies the files changed at or after `since`, in Unix seconds. Copying must
/// leave `reserve` bytes free on the disk, and finish within `budget`.
fn take_view(
    top: &Path,
    since: i64,
    reserve: u64,
    budget: Duration,
) -> Result<(Scan, View), JobError> {
    let control = Control::default();
    // Index the directory first. `stage` then copies the selected files into the spool, a temporary
    // file.
    let earlier = scan_and_index(top, &control, None, |_| Ok(None))?.index?;
    let mut spool = Spool::new(top.parent().unwrap(), |_| reserve)?;
    let selection = Selection {
        since,
        // Assume that the last backup may have caught files in the middle of a write.
        may_be_torn: true,
        // No pod has mapped a file into memory for writing.
        mapped: &BTreeSet::new(),
    };
    let (scan, index) = stage(top, &control, &earlier, &selection, &mut spool, budget)?;
    Ok((scan, View::new(top, index, Some(spool))?))
}

fn volume() -> (tempfile::TempDir, PathBuf) {
    let disk = tempfile::tempdir().unwrap();
    let top = disk.path().join("volume");
    fs::create_dir(&top).unwrap();
    (disk, top)
}

#[test]
fn after_any_changes_a_view_shows_the_original_files_or_is_stale() {
    // Skip the test if FUSE is not available.
    if let Err(obstacle) = Connection::open() {
        return caravel_support::skip::report(&obstacle.to_string());
    }
    let changes = || proptest::collection::vec((0..12_u8, 0..8_u8, 0..8_u8), 0..30);
    proptest!(ProptestConfig::with_cases(48), |(before in changes(), after in changes(), copies_all: bool)| {
        // Build a volume from the changes in `before`. It also gets a device file with a large
        // minor number, which tests how the view encodes device numbers.
        let (_disk, top) = volume();
        let device = rustix::fs::makedev(259, 70_000);
        let kind = rustix::fs::FileType::BlockDevice;
        rustix::fs::mknodat(rustix::fs::CWD, top.join("device"), kind, Mode::RUSR, device).unwrap();
        before.into_iter().for_each(|action| change(&top, action));
        // Take a view that copies either all files or none, and remember the volume's state.
        let since = if copies_all { 0 } else { i64::MAX };
        let (scan, view) = take_view(&top, since, 0, BUDGET).unwrap();
        let mut expected = describe(&top);
        // The scan made with the view must match a separate scan of the directory.
        prop_assert_eq!(scan.fingerprint, crate::volume::scan::scan(&top, &Control::default()).unwrap().fingerprint);

        // Change the volume again, and then read everything through the mounted view.
        let is_unchanged = after.is_empty();
        after.into_iter().for_each(|action| change(&top, action));
        let view = Arc::new(view);
        let mount = Connection::open().unwrap().serve(&view).unwrap();
        let shown = describe(Path::new(&format!("/proc/self/fd/{}", mount.as_raw_fd())));
        let unreadable = Vec::from_iter(shown.iter().filter(|(_, (_, contents))| contents.is_none()).map(|(path, _)| path));
        // The view is stale exactly if a file is unreadable. That cannot happen if all files were
        // copied, or if nothing has changed.
        prop_assert_eq!(view.check().is_ok(), unreadable.is_empty());
        prop_assert!(unreadable.is_empty() || !(copies_all || is_unchanged));
        // Apart from the unreadable contents, the view must show the remembered state.
        for path in unreadable {
            expected.get_mut(path).unwrap().1 = None;
        }
        let first_difference = shown.iter().zip(&expected).find(|(one, other)| one != other);
        let without_contents = first_difference.map(|(one, other)| {
            [one, other].map(|(path, (metadata, _))| (path, metadata))
        });
        prop_assert!(shown == expected, "{:?}", without_contents);
    });
}

#[test]
fn copying_stops_at_the_limits_on_space_and_time() {
    let (_disk, top) = volume();
    fs::write(top.join("file"), "contents").unwrap();
    // Returns the reason why no view could be taken, or "" if one was taken.
    let obstacle = |reserve, budget| match take_view(&top, 0, reserve, budget) {
        Err(JobError::NoView(obstacle)) => format!("{obstacle:?}"),
        result => result.map(|_| String::new()).unwrap(),
    };
    assert_eq!(obstacle(0, BUDGET), "");
    assert_eq!(obstacle(u64::MAX / 2, BUDGET), "Space");
    assert_eq!(obstacle(0, Duration::ZERO), "Time");
}

#[test]
fn a_slow_copy_is_aborted_early() {
    // The seconds elapsed, the bytes copied out of 100, and whether the copy is aborted.
    for (elapsed, copied, expected) in [
        // It is too early to trust the rate.
        (1, 1, false),
        // These rates project to 15 s, 30 s and 21 s, against a budget of 20 s.
        (3, 20, false),
        (3, 10, true),
        (21, 100, true),
    ] {
        let (budget, elapsed) = (Duration::from_secs(20), Duration::from_secs(elapsed));
        assert_eq!(
            stage::will_exceed(budget, elapsed, copied, 100),
            expected,
            "{elapsed:?} {copied}"
        );
    }
}
