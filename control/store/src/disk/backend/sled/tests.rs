//! Tests what the backend writes to its files, and what it reads from them after a restart.

use super::*;
use std::fs;

/// Counts sled's blob files, which our fdatasync does not cover.
fn blobs(dir: &Path) -> usize {
    fs::read_dir(dir.join("blobs")).map_or(0, |files| files.count())
}

#[test]
fn large_records_stay_in_the_file_that_is_synced() {
    let dir = tempfile::tempdir().unwrap();
    let mut backend = SledBackend::open(dir.path(), 16 << 20).unwrap();
    let record = |n: u64| (0..200_000_u64).map(move |i| (i * 31 + n * 7 + i / 256) as u8);
    for n in 0..30 {
        let bytes: Vec<u8> = record(n).collect();
        backend.append(vec![(n, bytes.clone())]).unwrap();
        let key = Key::from(format!("/registry/core/configmaps/a/c{}", n % 7));
        backend
            .write_objects(0, vec![(key, Some(bytes))], Some(b"applied"))
            .unwrap();
        backend.flush().unwrap();
    }
    assert_eq!(blobs(dir.path()), 0);
    drop(backend);
    let mut backend = SledBackend::open(dir.path(), 16 << 20).unwrap();
    let found = backend.read_log(29, 30).unwrap();
    assert_eq!(found, vec![(29, record(29).collect())]);
    assert_eq!(blobs(dir.path()), 0);
}

#[test]
fn a_flipped_bit_in_conf_is_either_harmless_or_reported_as_corruption() {
    let dir = tempfile::tempdir().unwrap();
    drop(SledBackend::open(dir.path(), 1 << 20).unwrap());
    let conf = dir.path().join("conf");
    let intact = fs::read(&conf).unwrap();
    let mut noticed = 0;
    for (at, bit) in (0..intact.len()).flat_map(|at| [(at, 1), (at, 0x80)]) {
        let mut bytes = intact.clone();
        bytes[at] ^= bit;
        fs::write(&conf, bytes).unwrap();
        if let Err(error) = SledBackend::open(dir.path(), 1 << 20) {
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{at}: {error}");
            noticed += 1;
        }
    }
    assert!(noticed > 0);
    fs::write(&conf, intact).unwrap();
    drop(SledBackend::open(dir.path(), 1 << 20).unwrap());
}

#[test]
fn records_that_only_a_journal_has_survive_a_kill() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut backend = SledBackend::open(dir.path(), 1 << 20).unwrap();
    let record = |index: u64| (index, vec![index as u8; 100 + index as usize]);
    let records = |indexes: std::ops::Range<u64>| indexes.map(record).collect::<Vec<_>>();
    for index in 1..50 {
        backend.append(vec![record(index)]).unwrap();
        backend.flush_log().unwrap();
    }
    // Opens a copy of the live files, which is what a killed process would leave.
    let found = || {
        for file in ["conf", "db", "journal-0", "journal-1"] {
            fs::copy(dir.path().join(file), copy.path().join(file)).unwrap();
        }
        let mut backend = SledBackend::open(copy.path(), 1 << 20).unwrap();
        backend.read_log(0, 100).unwrap()
    };
    assert_eq!(found(), records(1..50));
    backend.log.copy_to_sled(1000, &mut backend.disk).unwrap();
    backend.sync().unwrap();
    assert_eq!(found(), records(1..50));
    // Truncated entries do not reappear, whether they were in a journal or in sled.
    for from in [40, 5] {
        backend.truncate(from).unwrap();
        backend.flush().unwrap();
        assert_eq!(found(), records(1..from));
    }
    backend.append(records(5..9)).unwrap();
    backend.flush_log().unwrap();
    assert!(backend.purge(7, 100).unwrap());
    assert_eq!(backend.read_log(0, 100).unwrap(), records(7..9));
    assert_eq!(found().last(), Some(&record(8)));
}
