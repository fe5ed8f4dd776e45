//! Tests that objects which release 0.5.0 stored in sled can still be read and changed.
//!
//! An object is stored in pieces of 4 KiB, each in one row (key-value pair) of sled. In 0.5.0, the
//! object with the key `/x` has these row keys, with bytes in hex:
//!
//! ```text
//! piece 0:   "k/x"
//! piece 1:   "k/x" 00 00 00 00 01      NUL, and the piece's index in four big-endian bytes
//! ```
//!
//! The only row that belongs to no object is `a`, which records the last applied log entry.
//!
//! The current layout escapes NUL and hashes long keys, so old rows must be migrated. The tests
//! build the old rows without the product's code.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use caravel_api::Key;

use crate::disk::backend::Backend as _;
use crate::disk::backend::sled::SledBackend;

/// The backend numbers each full set of objects. These tests use only the first set.
const GENERATION: u64 = 0;
const PIECE_BYTES: usize = 4096;

type Objects = BTreeMap<Key, Vec<u8>>;
type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns a key, and a record of this many pieces, no two of which are equal.
fn object(name: &str, pieces: usize) -> (Key, Vec<u8>) {
    let record = (0..pieces * PIECE_BYTES - 7).map(|at| (at % 263 + name.len()) as u8);
    let key = format!("/registry/rbac.authorization.k8s.io/roles/default/{name}");
    (Key::from(key), record.collect())
}

/// Encodes objects as release 0.5.0 did. The value of piece 0 begins with the byte 1 and the number
/// of pieces.
fn rows_of_0_5(objects: &Objects) -> Rows {
    let mut rows = Rows::new();
    for (key, record) in objects {
        let count = record.len().div_ceil(PIECE_BYTES) as u32;
        for (at, piece) in (0_u32..).zip(record.chunks(PIECE_BYTES)) {
            let mut row_key = format!("k{key}").into_bytes();
            let mut value = Vec::new();
            if at == 0 {
                value.push(1_u8);
                value.extend(count.to_be_bytes());
            } else {
                row_key.push(0);
                row_key.extend(at.to_be_bytes());
            }
            value.extend_from_slice(piece);
            assert!(
                rows.insert(row_key, value).is_none(),
                "{key:?} shares a row"
            );
        }
    }
    rows
}

fn open(dir: &Path) -> SledBackend {
    SledBackend::open(dir, 16 << 20).unwrap()
}

fn write_rows(dir: &Path, rows: Rows) {
    let mut backend = open(dir);
    let mut tree = backend.disk.open_tree("state-0").unwrap();
    for (row, value) in rows {
        tree.insert(row, value).unwrap();
    }
    backend.flush().unwrap();
}

fn read_rows(backend: &SledBackend) -> Rows {
    let rows = backend.generations[&GENERATION]
        .tree
        .iter()
        .map(Result::unwrap);
    rows.map(|(row, value)| (row.to_vec(), value.to_vec()))
        .collect()
}

fn load(backend: &mut SledBackend) -> io::Result<Objects> {
    let mut found = Objects::new();
    backend.scan_objects(GENERATION, &mut |key, record| {
        assert!(found.insert(key, record).is_none());
        Ok(())
    })?;
    Ok(found)
}

#[test]
fn names_with_nul_that_0_5_wrote_are_read_and_can_be_changed() {
    // The rows of the first five objects interleave. Some of their row keys, in sorted order:
    //
    //   bytes after ".../a"    piece
    //   (none)                 0 of "a"
    //   00                     0 of "a\0"
    //   00 00                  0 of "a\0\0"
    //   00 00 00 00 00 01      1 of "a\0"
    //   00 00 00 00 01         1 of "a"
    //   00 00 00 00 01 00      256 of "a\0"
    //   00 00 00 00 01 78      0 of "a\0\0\0\0\x01x"
    //   00 00 00 00 02         2 of "a"
    //   00 00 00 00 03         0 of "a\0\0\0\0\x03"
    let mut expected = Objects::from([
        object("a", 3),
        object("a\0", 258),
        object("a\0\0", 1),
        object("a\0\0\0\0\x01x", 2),
        object("a\0\0\0\0\x03", 2),
        object("b", 1),
        // Piece 0 of this object has the row key that a piece 1 of "b" would have.
        object("b\0\0\0\0\x01", 2),
        object("reader\0x", 1),
        object("z", 2),
    ]);
    let dir = tempfile::tempdir().unwrap();
    write_rows(dir.path(), rows_of_0_5(&expected));
    let mut backend = open(dir.path());
    assert!(load(&mut backend).unwrap() == expected);

    let written = [object("a", 5), object("b", 3), object("reader\0x", 2)];
    let removed = object("a\0", 1).0;
    let mut ops = vec![(removed.clone(), None)];
    ops.extend(written.clone().map(|(key, record)| (key, Some(record))));
    backend.write_objects(GENERATION, ops, None).unwrap();
    backend.flush().unwrap();
    drop(backend);
    expected.remove(&removed);
    expected.extend(written);
    assert!(load(&mut open(dir.path())).unwrap() == expected);
}

#[test]
fn names_without_nul_keep_the_rows_of_0_5() {
    let objects = Objects::from([object("a", 3), object("a\x01", 1), object("\u{ff}", 2)]);
    let dir = tempfile::tempdir().unwrap();
    let mut backend = open(dir.path());
    for (key, record) in objects.clone() {
        backend
            .write_objects(GENERATION, vec![(key, Some(record))], None)
            .unwrap();
    }
    assert!(load(&mut backend).unwrap() == objects);
    assert!(read_rows(&backend) == rows_of_0_5(&objects));
}

#[test]
fn a_missing_row_is_reported_as_corruption_and_nothing_is_migrated() {
    let intact = rows_of_0_5(&Objects::from([object("a\0", 1), object("b", 3)]));
    // Skip the only row of `a\0`, because its loss would leave no trace.
    for missing in intact.keys().skip(1) {
        let mut rows = intact.clone();
        rows.remove(missing);
        let dir = tempfile::tempdir().unwrap();
        write_rows(dir.path(), rows.clone());
        let mut backend = open(dir.path());
        let error = load(&mut backend).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(read_rows(&backend) == rows);
    }
}

fn longest_row_key(backend: &SledBackend) -> usize {
    read_rows(backend).keys().map(Vec::len).max().unwrap()
}

#[test]
fn long_names_that_0_5_wrote_keep_their_rows_until_they_are_written() {
    let name = |end: &str| "r".repeat(20_000) + end;
    let [changed, removed, kept] = ["", "a", "b"].map(|end| object(&name(end), 3));
    let mut expected = Objects::from([changed.clone(), removed.clone(), kept, object("z", 2)]);
    let dir = tempfile::tempdir().unwrap();
    write_rows(dir.path(), rows_of_0_5(&expected));
    let mut backend = open(dir.path());
    assert!(load(&mut backend).unwrap() == expected);
    backend
        .write_objects(GENERATION, vec![(removed.0.clone(), None)], None)
        .unwrap();
    expected.remove(&removed.0);
    assert!(read_rows(&backend) == rows_of_0_5(&expected));

    let ops = vec![(changed.0.clone(), Some(vec![7]))];
    backend
        .write_objects(GENERATION, ops, Some(b"applied"))
        .unwrap();
    expected.insert(changed.0, vec![7]);
    assert!(load(&mut backend).unwrap() == expected);
    // A rotation of the encryption key reads the objects with `objects_after`, which migrates them.
    // The three remaining objects then have short row keys, because their long keys are hashed.
    let all = backend.objects_after(GENERATION, None, usize::MAX).unwrap();
    assert!(all.len() == 3 && Objects::from_iter(all) == expected);
    assert!(longest_row_key(&backend) < 100);

    let removals = expected.into_keys().map(|key| (key, None)).collect();
    backend.write_objects(GENERATION, removals, None).unwrap();
    // Only the row with the last applied log entry is left.
    assert_eq!(Vec::from_iter(read_rows(&backend).into_keys()), [b"a"]);
}

#[test]
fn while_an_upgrade_can_be_rolled_back_long_names_keep_the_old_layout() {
    let name = |end: &str| "r".repeat(500) + end;
    let [changed, removed, added] = ["", "a", "b"].map(|end| object(&name(end), 3));
    let dir = tempfile::tempdir().unwrap();
    write_rows(
        dir.path(),
        rows_of_0_5(&Objects::from([changed, removed.clone()])),
    );
    let mut backend = open(dir.path());
    // On trial means that the upgrade may still be rolled back.
    backend.is_on_trial = true;
    load(&mut backend).unwrap();
    let expected = Objects::from([object(&name(""), 2), added]);
    let writes = expected
        .clone()
        .into_iter()
        .map(|(key, record)| (key, Some(record)));
    let ops = writes.chain([(removed.0, None)]).collect();
    backend.write_objects(GENERATION, ops, None).unwrap();
    assert!(read_rows(&backend) == rows_of_0_5(&expected));

    backend.is_on_trial = false;
    let all = backend.objects_after(GENERATION, None, usize::MAX).unwrap();
    assert!(Objects::from_iter(all) == expected && longest_row_key(&backend) < 100);
}

#[test]
fn an_interrupted_migration_is_completed() {
    for name in ["r".repeat(1000), "\0".repeat(300), "a\0".into()] {
        let (key, record) = object(&name, 3);
        let expected = Objects::from([(key.clone(), record.clone())]);
        let old_rows = Vec::from_iter(rows_of_0_5(&expected));
        for deleted_rows in 0..old_rows.len() {
            let dir = tempfile::tempdir().unwrap();
            let mut backend = open(dir.path());
            let ops = vec![(key.clone(), Some(record.clone()))];
            backend.write_objects(GENERATION, ops, None).unwrap();
            let migrated = read_rows(&backend);
            // Imitate a crash after the new rows were written and some old rows were deleted.
            // The first old row is deleted last, so it is always among the rows that are put back.
            let tree = &mut backend.generations.get_mut(&GENERATION).unwrap().tree;
            for (row, value) in old_rows[..1].iter().chain(&old_rows[1 + deleted_rows..]) {
                tree.insert(row, value.clone()).unwrap();
            }
            assert!(load(&mut backend).unwrap() == expected);
            assert!(read_rows(&backend) == migrated);
        }
    }
}

/// sled writes a large page to a file in `blobs`, which it never syncs.
#[test]
fn sled_writes_no_blob_file_however_long_the_keys_are() {
    // A key of up to 400 bytes is stored unchanged, and a longer one is hashed.
    for (key_bytes, object_count) in [(400, 1500), (401, 100), (700, 1500), (100_000, 5)] {
        let dir = tempfile::tempdir().unwrap();
        let mut backend = open(dir.path());
        // This is the worst case for the size of a page. The keys differ in their first bytes, so
        // sled cannot compress a common prefix. Each object has two pieces, and sled may split a
        // page between them.
        let key =
            |number: u32| format!("{:08x}", number.reverse_bits()) + &"k".repeat(key_bytes - 8);
        let ops = (0..object_count)
            .map(|number| (Key::from(key(number)), Some(vec![1; PIECE_BYTES + 1])));
        backend
            .write_objects(GENERATION, ops.collect(), Some(b"applied"))
            .unwrap();
        backend.flush().unwrap();
        // A row's key adds `k`, NUL and a four-byte index to the object's key.
        assert!(longest_row_key(&backend) <= 406);
        let blobs = std::fs::read_dir(dir.path().join("blobs")).unwrap();
        assert_eq!(blobs.count(), 0, "{key_bytes}");
    }
}
