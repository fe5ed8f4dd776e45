//! Tests atomic file replacement with symlinks, abandoned temporary files and concurrent writers.

use std::os::unix::fs::symlink;
use std::time::UNIX_EPOCH;

use super::*;

fn existing_file() -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    fs::write(&path, "old").unwrap();
    (directory, path)
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

fn count_temporary_files(path: &Path) -> usize {
    let entries = fs::read_dir(path.parent().unwrap()).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name());
    names.filter(|name| is_temporary(name)).count()
}

/// Writes `text` to a temporary file that will replace `path` once it is committed.
fn begin(path: &Path, text: &str) -> Replacement {
    let mut replacement = Replacement::new(path, 0o600).unwrap();
    replacement.write_all(text.as_bytes()).unwrap();
    replacement
}

#[test]
fn content_and_mode_are_replaced_even_if_the_file_name_is_very_long() {
    let (_directory, path) = existing_file();
    // This name has 252 bytes, which is close to the limit of 255.
    let long_path = path.with_file_name("\u{1f600}".repeat(63));
    for path in [long_path, path] {
        replace(&path, "new", 0o600).unwrap();
        assert_eq!(read(&path), "new");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(count_temporary_files(&path), 0);
    }
}

#[test]
fn a_dropped_or_failed_replacement_leaves_nothing() {
    let (_directory, path) = existing_file();
    drop(begin(&path, "new"));
    let directory = path.with_file_name("directory");
    fs::create_dir(&directory).unwrap();
    assert!(replace(&directory, "new", 0o600).is_err());
    assert_eq!(
        (read(&path).as_str(), count_temporary_files(&path)),
        ("old", 0)
    );
}

#[test]
fn links_are_not_followed() {
    let (_directory, other) = existing_file();
    let path = other.with_file_name("link");
    symlink(&other, &path).unwrap();
    // Put a second link at the name that the temporary file would normally get.
    symlink(&other, default_temporary_path(&path)).unwrap();
    replace_unflushed(&path, "new", 0o600).unwrap();
    assert_eq!([read(&path), read(&other)], ["new", "old"]);
}

#[test]
fn concurrent_writers_do_not_mix() {
    let (_directory, path) = existing_file();
    let writers = ["first", "2nd", "3"].map(|text| (text, begin(&path, text)));
    assert_eq!(
        (read(&path).as_str(), count_temporary_files(&path)),
        ("old", 3)
    );
    for (text, writer) in writers {
        writer.commit_unflushed().unwrap();
        assert_eq!(read(&path), text);
    }
}

#[test]
fn abandoned_files_are_removed_and_cannot_be_committed() {
    let (_directory, path) = existing_file();
    let paused = [begin(&path, "a"), begin(&path, "b")];
    let neighbour = path.with_extension("part");
    let unrelated = File::create(&neighbour).unwrap();
    // A temporary file counts as abandoned once it is old. The unrelated file is made as old.
    for file in [paused[0].file(), paused[1].file(), &unrelated] {
        file.set_modified(UNIX_EPOCH).unwrap();
    }
    replace_unflushed(&path, "new", 0o600).unwrap();
    assert_eq!(
        (count_temporary_files(&path), neighbour.exists()),
        (0, true)
    );

    let unfinished = begin(&path, "newest");
    for writer in paused {
        assert!(writer.commit_unflushed().is_err());
    }
    assert_eq!(read(&path), "new");
    unfinished.commit_unflushed().unwrap();
}

#[test]
fn removing_a_file_also_removes_its_temporary_file() {
    let (_directory, path) = existing_file();
    let _interrupted = begin(&path, "secret");
    assert!(is_unfinished(&path));
    remove(&path).unwrap();
    assert_eq!((count_temporary_files(&path), path.exists()), (0, false));
}
