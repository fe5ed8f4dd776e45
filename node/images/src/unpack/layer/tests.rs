//! Tests that layers unpack to the same files as with containerd, and that nothing outside their
//! root changes.
//!
//! In a layer, the whiteout `.wh.NAME` deletes `NAME` from the lower layers, and `.wh..wh..opq`
//! makes its directory opaque, which hides that directory's content in the lower layers.

use std::io::Read;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tar::{Builder, EntryType, Header};

use super::*;

/// An entry of a tar. The first field is always its path.
#[derive(Debug)]
enum Item {
    /// A regular file, with its content and mode.
    File(&'static str, &'static str, u32),
    Dir(&'static str),
    /// A symlink, with its target.
    Sym(&'static str, &'static str),
    /// A hard link, with its target.
    Hard(&'static str, &'static str),
    /// A device, with its type and its major and minor number.
    Dev(&'static str, EntryType, u32, u32),
    /// An empty file with a pax record of this key, whose value is `PAX_VALUE`.
    Attribute(&'static str, &'static str),
}
use Item::*;

/// The value has a newline, which is also the character that ends a pax record.
const PAX_VALUE: &[u8] = b"a\nb";

fn tar_of(items: &[Item]) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for item in items {
        let mut header = Header::new_gnu();
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1_000_000);
        header.set_mode(0o644);
        header.set_size(0);
        let (name, target, body): (&str, Option<&str>, &str) = match item {
            File(name, body, mode) => {
                header.set_entry_type(EntryType::Regular);
                header.set_mode(*mode);
                (name, None, body)
            }
            Dir(name) => {
                header.set_entry_type(EntryType::Directory);
                header.set_mode(0o755);
                (name, None, "")
            }
            Sym(name, target) => {
                header.set_entry_type(EntryType::Symlink);
                (name, Some(target), "")
            }
            Hard(name, target) => {
                header.set_entry_type(EntryType::Link);
                // The mode in a hard link's header is applied to the target, so it must repeat the
                // target's mode.
                header.set_mode(0o4755);
                (name, Some(target), "")
            }
            Dev(name, kind, major, minor) => {
                header.set_entry_type(*kind);
                header.set_device_major(*major).unwrap();
                header.set_device_minor(*minor).unwrap();
                (name, None, "")
            }
            Attribute(name, key) => {
                builder.append_pax_extensions([(*key, PAX_VALUE)]).unwrap();
                header.set_entry_type(EntryType::Regular);
                (name, None, "")
            }
        };
        header.set_size(body.len() as u64);
        // The names are copied into the header directly, because the builder refuses the unsafe
        // names that these tests need.
        let gnu = header.as_gnu_mut().unwrap();
        gnu.name[..name.len()].copy_from_slice(name.as_bytes());
        if let Some(target) = target {
            gnu.linkname[..target.len()].copy_from_slice(target.as_bytes());
        }
        header.set_cksum();
        builder.append(&header, body.as_bytes()).unwrap();
    }
    builder.into_inner().unwrap()
}

/// Unpacks a tar of `items` into the subdirectory `root` of a new temporary directory.
fn unpacked(items: &[Item]) -> (tempfile::TempDir, Result<(), LayerError>) {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("root");
    std::fs::create_dir(&root).unwrap();
    let result = unpack(
        tar_of(items).as_slice(),
        &root,
        Limits {
            entries: 100,
            bytes: 1 << 20,
        },
    );
    (directory, result)
}

#[test]
fn valid_layers_are_unpacked_faithfully() {
    if caravel_support::skip::without_root() {
        return;
    }
    let (directory, result) = unpacked(&[
        Dir("./usr/lib/"),
        Sym("lib", "usr/lib"),
        File("lib/a", "through a link inside", 0o4755),
        Hard("b", "usr/lib/a"),
        Sym("absolute", "/etc/passwd"),
        File("no/parent/yet", "x", 0o600),
        File("no/parent/yet", "again", 0o600),
        Dev("dev/null", EntryType::Char, 1, 3),
    ]);
    result.unwrap();
    let root = directory.path().join("root");
    assert_eq!(
        std::fs::read_to_string(root.join("usr/lib/a")).unwrap(),
        "through a link inside"
    );
    assert_eq!(
        std::fs::metadata(root.join("usr/lib/a"))
            .unwrap()
            .permissions()
            .mode()
            & 0o7777,
        0o4755
    );
    assert_eq!(
        std::fs::metadata(root.join("b")).unwrap().ino(),
        std::fs::metadata(root.join("usr/lib/a")).unwrap().ino()
    );
    assert_eq!(
        std::fs::metadata(root.join("usr/lib")).unwrap().mtime(),
        1_000_000
    );
    assert_eq!(
        std::fs::read_to_string(root.join("no/parent/yet")).unwrap(),
        "again"
    );
}

#[test]
fn whiteouts_become_overlayfs_whiteouts() {
    if caravel_support::skip::without_root() {
        return;
    }
    let (directory, result) = unpacked(&[
        File("a/.wh.gone", "", 0o644),
        File("b/.wh..wh..opq", "", 0o644),
        File("b/new", "n", 0o644),
    ]);
    result.unwrap();
    let root = directory.path().join("root");
    let gone = std::fs::symlink_metadata(root.join("a/gone")).unwrap();
    assert!(gone.file_type().is_char_device() && gone.rdev() == 0);
    assert_eq!(
        xattr::get(root.join("b"), "trusted.overlay.opaque").unwrap(),
        Some(b"y".to_vec())
    );
}

/// Every path below `root`, with `/` after a directory, `@` after a symlink, `-` after a whiteout
/// and `%` after a device.
fn listing(root: &Path) -> String {
    let mut found = Vec::new();
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let entry = entry.unwrap();
            let kind = entry.file_type().unwrap();
            let mark = if kind.is_dir() {
                "/"
            } else if kind.is_symlink() {
                "@"
            } else if kind.is_char_device() {
                // In overlayfs, a whiteout is the character device 0:0.
                let is_whiteout = entry.metadata().unwrap().rdev() == 0;
                if is_whiteout { "-" } else { "%" }
            } else {
                ""
            };
            found.push(format!(
                "{}{mark}",
                entry.path().strip_prefix(root).unwrap().display()
            ));
            if kind.is_dir() {
                pending.push(entry.path());
            }
        }
    }
    found.sort();
    found.join(" ")
}

#[test]
fn paths_stay_inside_the_root_and_unsafe_entries_are_omitted() {
    if caravel_support::skip::without_root() {
        return;
    }
    let file = |name| File(name, "x", 0o644);
    // Columns: the tar's entries, and the `listing` of the result.
    for (items, expected) in [
        // `..` and symlinks stop at the root.
        (vec![file("../a")], "a"),
        (vec![file("a/../../b")], "b"),
        (vec![Sym("a", "/b"), file("a/c")], "a@ b/ b/c"),
        (vec![Sym("a", "../.."), file("a/b")], "a@ b"),
        (
            vec![Sym("a/b", "c"), file("a/b/.wh.d")],
            "a/ a/b@ a/c/ a/c/d-",
        ),
        // A hard link to a file outside the layer is skipped.
        (vec![Hard("a", "../../etc/passwd")], ""),
        (vec![Sym("a", "/etc"), Hard("b", "a/passwd")], "a@"),
        // Only a harmless device, such as null (1:3), is created. Any other becomes a whiteout.
        (vec![Dev("a", EntryType::Char, 0, 0)], "a-"),
        (
            vec![Dev("a", EntryType::Char, 1, 3), Hard("b", "a")],
            "a% b%",
        ),
        (
            vec![Dev("a", EntryType::Block, 8, 0), Hard("b", "a")],
            "a- b-",
        ),
        // A whiteout of `..` is ignored.
        (vec![file("a/.wh...")], "a/"),
        // A file replaces a directory, but a hard link to itself does not remove a file.
        (vec![file("a/b"), file("a")], "a"),
        (vec![file("a"), Hard("a", "a")], "a"),
        // After a symlink is replaced, its old target must not be used.
        (
            vec![Sym("a", "b"), file("a/c"), Sym("a", "d"), file("a/c")],
            "a@ b/ b/c d/ d/c",
        ),
    ] {
        let (directory, result) = unpacked(&items);
        assert!(result.is_ok(), "{items:?}: {result:?}");
        assert_eq!(
            listing(&directory.path().join("root")),
            expected,
            "{items:?}"
        );
        // Nothing was created beside the root.
        assert_eq!(
            std::fs::read_dir(directory.path()).unwrap().count(),
            1,
            "{items:?}"
        );
    }
}

#[test]
fn what_containerd_cannot_unpack_is_an_error() {
    for items in [
        // The symlinks form a loop.
        vec![Sym("a", "b"), Sym("b", "a"), File("a/x", "", 0o644)],
        // The parent is not a directory.
        vec![File("a", "", 0o644), File("a/x", "", 0o644)],
        vec![Hard("a", "missing")],
    ] {
        let (_directory, result) = unpacked(&items);
        assert!(
            matches!(result, Err(LayerError::Create { .. })),
            "{items:?}"
        );
    }
}

#[test]
fn xattrs_are_kept_unless_they_control_overlayfs() {
    for (key, is_kept) in [
        ("SCHILY.xattr.user.note", true),
        ("SCHILY.xattr.user.overlay.origin", false),
        ("SCHILY.xattr.trusted.overlay.redirect", false),
        ("SCHILY.xattr.trusted.caravel.implied", false),
    ] {
        let (directory, result) = unpacked(&[Attribute("f", key)]);
        result.unwrap();
        let value = xattr::get(
            directory.path().join("root/f"),
            &key["SCHILY.xattr.".len()..],
        );
        assert_eq!(value.unwrap(), is_kept.then(|| PAX_VALUE.to_vec()), "{key}");
    }
}

#[test]
fn no_layer_changes_anything_outside_its_root() {
    const NAMES: &[&str] = &[
        "a",
        "b",
        "a/b",
        "a/victim",
        "b/victim",
        "a/b/victim",
        "../victim",
        "a/.wh.victim",
        "a/.wh..wh..opq",
        "a/..",
    ];
    const TARGETS: &[&str] = &[
        "..",
        "../..",
        "../victim",
        "../../victim",
        "/",
        "a",
        "b",
        "a/victim",
        "b/..",
        "a/../victim",
    ];
    // Unpack random tars that aim at two `victim` files above the root. Unpacking may fail, but
    // must change neither those files nor their directories.
    for seed in 0..400 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut item = || {
            let name = *NAMES.choose(&mut random).unwrap();
            let target = *TARGETS.choose(&mut random).unwrap();
            match random.random_range(0..6) {
                0 => File(name, "changed", 0o777),
                1 => Dir(name),
                2 => Hard(name, target),
                3 => Attribute(name, "SCHILY.xattr.user.note"),
                _ => Sym(name, target),
            }
        };
        let items: Vec<Item> = (0..6).map(|_| item()).collect();
        let top = tempfile::tempdir().unwrap();
        let outside = top.path().join("outside");
        let victims = [top.path().join("victim"), outside.join("victim")];
        std::fs::create_dir_all(outside.join("root")).unwrap();
        for victim in &victims {
            std::fs::write(victim, "intact").unwrap();
            std::fs::set_permissions(victim, PermissionsExt::from_mode(0o600)).unwrap();
        }
        let metadata_outside_root = || {
            let paths = victims
                .iter()
                .map(PathBuf::as_path)
                .chain([top.path(), &outside]);
            Vec::from_iter(paths.map(|path| {
                let metadata = path.metadata().unwrap();
                (
                    metadata.mode(),
                    metadata.len(),
                    metadata.nlink(),
                    metadata.modified().unwrap(),
                    xattr::list(path).unwrap().count(),
                )
            }))
        };
        let before = metadata_outside_root();
        let _ = unpack(
            tar_of(&items).as_slice(),
            &outside.join("root"),
            Limits::default(),
        );
        assert_eq!(metadata_outside_root(), before, "seed {seed}: {items:?}");
    }
}

/// A directory is *implied* if a layer has entries inside it, but no entry for the directory
/// itself. `implied::restore` builds an extra top layer that gives it the mode of the lower layers.
#[test]
fn implied_directories_take_the_mode_of_the_lower_layers() {
    if caravel_support::skip::without_root() {
        return;
    }
    let file = |name| File(name, "x", 0o644);
    // Each row has the upper layers, and the expected listing of the extra top layer. The lowest
    // layer has the directory `a`, with mode 0700.
    for (upper, expected) in [
        // `a` is implied, or `link` is implied and resolves to `a`, so the mode is restored.
        (vec![vec![file("a/x")]], "a/"),
        (vec![vec![file("a/x")], vec![file("a/b/y")]], "a/"),
        (vec![vec![file("link/x")]], "link/"),
        // The upper layer has its own entry for `a`, which sets the mode.
        (vec![vec![Dir("a"), file("a/x")]], ""),
        (vec![vec![Dir("a"), file("a/.wh.x")]], ""),
        (vec![vec![file("a/x"), Dir("a")]], ""),
        // A whiteout hides the lowest `a`, so there is nothing to inherit.
        (vec![vec![file("a/x")], vec![file(".wh.a")]], ""),
        (vec![vec![file(".wh.a")], vec![file("a/x")]], ""),
    ] {
        let lowest = vec![Dir("a"), Sym("link", "/a")];
        let directories: Vec<_> = [&lowest]
            .into_iter()
            .chain(&upper)
            .map(|items| unpacked(items))
            .map(|(directory, _result)| directory)
            .collect();
        let layers: Vec<_> = directories
            .iter()
            .map(|directory| directory.path().join("root"))
            .collect();
        std::fs::set_permissions(layers[0].join("a"), PermissionsExt::from_mode(0o700)).unwrap();
        let top = tempfile::tempdir().unwrap();
        let never_cancel = || Ok(());
        let is_top_needed =
            crate::unpack::implied::restore(&layers, top.path(), never_cancel).unwrap();
        assert_eq!(is_top_needed, !expected.is_empty(), "{upper:?}");
        assert_eq!(listing(top.path()), expected, "{upper:?}");
        if !expected.is_empty() {
            assert_eq!(
                top.path().join(expected).metadata().unwrap().mode() & 0o7777,
                0o700,
                "{upper:?}"
            );
        }
    }
}

#[test]
fn layers_over_the_entry_or_size_limit_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let tar = tar_of(&[File("a", "0123456789", 0o644), File("b", "", 0o644)]);
    assert!(matches!(
        unpack(
            tar.as_slice(),
            directory.path(),
            Limits {
                entries: 1,
                bytes: 1 << 20
            }
        ),
        Err(LayerError::TooMany(1))
    ));
    assert!(matches!(
        unpack(
            tar.as_slice(),
            directory.path(),
            Limits {
                entries: 9,
                bytes: 700
            }
        ),
        Err(LayerError::TooLarge(700))
    ));
    // The size limit also applies to trailing zeros after the tar's end marker.
    let zeros = io::BufReader::new(tar.as_slice().chain(io::repeat(0)).take(1 << 22));
    assert!(matches!(
        unpack(
            zeros,
            directory.path(),
            Limits {
                entries: 9,
                bytes: 1 << 20
            }
        ),
        Err(LayerError::TooLarge(_))
    ));
}

#[test]
fn a_deleted_and_recreated_directory_is_opaque_and_unsafe_devices_become_whiteouts() {
    if caravel_support::skip::without_root() {
        return;
    }
    let (directory, result) = unpacked(&[
        File(".wh.a", "", 0o644),
        File("a/new", "n", 0o644),
        File("b/new", "n", 0o644),
        File(".wh.b", "", 0o644),
        File(".wh.c", "", 0o644),
        Dir("c"),
        File("c/new", "n", 0o644),
        Dev("disk", EntryType::Block, 8, 0),
        Dev("mem", EntryType::Char, 1, 1),
    ]);
    result.unwrap();
    let root = directory.path().join("root");
    for name in ["a", "b", "c"] {
        assert!(xattr::get(root.join(name), OPAQUE_XATTR).unwrap().is_some());
        assert!(root.join(name).join("new").exists());
    }
    assert_eq!(listing(&root), "a/ a/new b/ b/new c/ c/new disk- mem-");
}

#[test]
fn implied_directories_count_as_entries() {
    let directory = tempfile::tempdir().unwrap();
    let tar = tar_of(&[File("a/b/c/d", "", 0o644)]);
    let limits = Limits {
        entries: 3,
        ..Limits::default()
    };
    let result = unpack(tar.as_slice(), directory.path(), limits);
    assert!(matches!(result, Err(LayerError::TooMany(3))));
}

#[test]
fn restoring_directories_is_bounded_and_can_be_cancelled() {
    let [lower, upper, top] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let tar = crate::tests::tar_of(&[(&("a/".repeat(300) + "f"), b"")]);
    unpack(tar.as_slice(), upper.path(), Limits::default()).unwrap();
    let layers = [lower.path().to_owned(), upper.path().to_owned()];
    let visited = std::cell::Cell::new(0);
    // `restore` checks for cancellation once in each directory that it visits.
    let count_visit = || {
        visited.set(visited.get() + 1);
        Ok(())
    };
    crate::unpack::implied::restore(&layers, top.path(), count_visit).unwrap();
    // The roots of both layers, and 128 directories, which is the depth limit.
    assert_eq!(visited.get(), 130);
    crate::unpack::implied::restore(&layers, top.path(), || Err(io::Error::other("cancelled")))
        .unwrap_err();
}
