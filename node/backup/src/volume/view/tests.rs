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

/// Makes one change below the directory `top`. `action` selects the operation, and `one` and
/// `other` select its paths. There are only a few paths, so that changes often affect the same
/// file. An operation that is not possible does nothing.
fn change(top: &Path, (action, one, other): (u8, u8, u8)) {
    let path = |number: u8| {
        top.join(["a", "b", "d", "e", "d/a", "d/e", "d/e/-\n", "e/b"][usize::from(number)])
    };
    let (one, other, byte) = (path(one), path(other), one * 8 + other);
    let is_file = fs::symlink_metadata(&one).map_or(true, |found| found.is_file());
    let _ = match action {
        0..=2 if is_file => fs::write(one, vec![byte; usize::from(byte) * 3000]),
        3 if is_file => File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(one)
            .and_then(|file| {
                file.write_all_at(&[byte], u64::from(byte) << 14)?;
                file.set_len(u64::from(byte) << 15 | 1)
            }),
        4 | 5 => fs::create_dir(one),
        6 => fs::rename(one, other),
        7 => fs::hard_link(one, other),
        8 => std::os::unix::fs::symlink("nowhere", one),
        9 => fs::remove_file(&one).or_else(|_| fs::remove_dir_all(one)),
        10 => xattr::set(one, "trusted.colour", &[byte]),
        11 if is_file => {
            fs::set_permissions(one, fs::Permissions::from_mode(0o4700 | u32::from(byte)))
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
        may_be_torn: true,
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
        let (_disk, top) = volume();
        let device = rustix::fs::makedev(259, 70_000);
        let kind = rustix::fs::FileType::BlockDevice;
        rustix::fs::mknodat(rustix::fs::CWD, top.join("device"), kind, Mode::RUSR, device).unwrap();
        before.into_iter().for_each(|action| change(&top, action));
        let since = if copies_all { 0 } else { i64::MAX };
        let (scan, view) = take_view(&top, since, 0, BUDGET).unwrap();
        let mut expected = describe(&top);
        prop_assert_eq!(scan.fingerprint, crate::volume::scan::scan(&top, &Control::default()).unwrap().fingerprint);

        let is_unchanged = after.is_empty();
        after.into_iter().for_each(|action| change(&top, action));
        let view = Arc::new(view);
        let mount = Connection::open().unwrap().serve(&view).unwrap();
        let shown = describe(Path::new(&format!("/proc/self/fd/{}", mount.as_raw_fd())));
        let unreadable = Vec::from_iter(shown.iter().filter(|(_, file)| file.1.is_none()).map(|(path, _)| path));
        // The view is stale exactly if a file is unreadable. That cannot happen if all files were
        // copied, or if nothing has changed.
        prop_assert_eq!(view.check().is_ok(), unreadable.is_empty());
        prop_assert!(unreadable.is_empty() || !(copies_all || is_unchanged));
        for path in unreadable {
            expected.get_mut(path).unwrap().1 = None;
        }
        prop_assert!(shown == expected, "{:?}", shown.iter().zip(&expected).find(|(one, other)| one != other).map(|(one, other)| (one.0, &one.1.0, other.0, &other.1.0)));
    });
}

#[test]
fn copying_stops_at_the_limits_on_space_and_time() {
    let (_disk, top) = volume();
    fs::write(top.join("file"), "contents").unwrap();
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
        (1, 1, false),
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
