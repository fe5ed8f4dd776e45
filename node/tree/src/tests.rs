//! Tests `walk`, `usage` and `remove` on directory trees that are deep, wide, random or changing,
//! and on trees with symlinks and mounts.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::Path;

use nix::mount::{MsFlags, mount, umount};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{Mode, OFlags, mkdirat, openat};

use super::*;

/// Creates nested directories named `d`, and returns the innermost.
fn nest(top: &Path, depth: usize) -> OwnedFd {
    let mut fd = OwnedFd::from(File::open(top).unwrap());
    for _ in 0..depth {
        mkdirat(&fd, "d", Mode::RWXU).unwrap();
        fd = openat(&fd, "d", OFlags::RDONLY, Mode::empty()).unwrap();
    }
    fd
}

#[test]
fn a_deep_tree_needs_few_open_files() {
    let top = tempfile::tempdir_in("/dev/shm").unwrap();
    let flags = OFlags::CREATE | OFlags::WRONLY;
    let file = openat(nest(top.path(), 30_000), "f", flags, Mode::RWXU).unwrap();
    rustix::io::write(file, &[1; 100_000]).unwrap();
    walk(File::open(top.path()).unwrap(), |entry| {
        if entry.name == c"f" {
            assert!(fs::read_dir("/proc/self/fd").unwrap().count() < 200);
        }
        Ok(())
    })
    .unwrap();
    let used = usage(top.path());
    assert_eq!(used.inodes, 30_001);
    assert!(used.bytes >= 100_000);
    remove(&top.path().join("d")).unwrap();
    assert_eq!(fs::read_dir(top.path()).unwrap().count(), 0);
}

#[test]
fn random_trees_are_counted_and_removed() {
    for seed in 0..8_u64 {
        let mut random = StdRng::seed_from_u64(seed);
        let top = tempfile::tempdir().unwrap();
        let (root, outside) = (top.path().join("root"), top.path().join("outside"));
        fs::create_dir(&root).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "").unwrap();
        let mut directories = vec![root.clone()];
        for number in 0..600 {
            // Even seeds make a wide tree, odd ones a deep one.
            let offset = random.random_range(0..directories.len().min(3));
            let index = if seed.is_multiple_of(2) {
                offset
            } else {
                directories.len() - 1 - offset
            };
            let path = directories[index].join(number.to_string());
            match random.random_range(0..4) {
                0 => symlink(&outside, path).unwrap(),
                1 => {
                    fs::write(&path, "x").unwrap();
                    fs::hard_link(&path, path.with_extension("link")).unwrap();
                }
                _ => {
                    fs::create_dir(&path).unwrap();
                    directories.push(path);
                }
            }
        }
        assert_eq!(usage(&root).inodes, 600, "seed {seed}");
        symlink(&outside, top.path().join("link")).unwrap();
        // `root` is removed twice, because removing a missing path must succeed too.
        for path in [&root, &root, &top.path().join("link")] {
            remove(path).unwrap();
            assert!(path.symlink_metadata().is_err(), "seed {seed}");
        }
        assert!(outside.join("kept").exists(), "seed {seed}");
    }
}

#[test]
fn the_walk_stays_in_the_tree_when_a_directory_is_moved_out_of_it() {
    let top = tempfile::tempdir().unwrap();
    let (root, outside) = (top.path().join("root"), top.path().join("outside"));
    let deep = root.join("d/".repeat(30));
    fs::create_dir_all(deep.join("moved/inner")).unwrap();
    fs::create_dir_all(&outside).unwrap();
    for number in 0..50 {
        fs::write(outside.join(format!("foreign{number}")), "").unwrap();
        fs::write(root.join(format!("own{number}")), "").unwrap();
    }
    let mut own = 0;
    walk(File::open(&root).unwrap(), |entry| {
        if entry.name == c"inner" {
            fs::rename(deep.join("moved"), outside.join("moved"))?;
            fs::rename(root.join("d"), outside.join("d"))?;
            symlink(&outside, root.join("d"))?;
        }
        assert!(!entry.name.to_bytes().starts_with(b"foreign"));
        own += usize::from(entry.name.to_bytes().starts_with(b"own"));
        Ok(())
    })
    .unwrap();
    assert_eq!(own, 50);
}

#[test]
fn a_bind_mount_of_the_same_file_system_is_not_entered() {
    if caravel_support::skip::without_root() {
        return;
    }
    let top = tempfile::tempdir().unwrap();
    let (root, disk) = (top.path().join("root"), top.path().join("disk"));
    let point = root.join("a/point");
    fs::create_dir_all(&point).unwrap();
    fs::create_dir(&disk).unwrap();
    fs::write(disk.join("kept"), "").unwrap();
    fs::write(root.join("file"), "").unwrap();
    let none = None::<&str>;
    mount(Some(&disk), &point, none, MsFlags::MS_BIND, none).unwrap();
    let inodes = usage(&root).inodes;
    let results = [&root, &point].map(|path| remove(path).map_err(|error| error.kind()));
    umount(&point).unwrap();
    // Only `a` and `file` count.
    assert_eq!(inodes, 2);
    assert_eq!(results, [Err(ErrorKind::ResourceBusy); 2]);
    assert!(disk.join("kept").exists() && !root.join("file").exists());
}
