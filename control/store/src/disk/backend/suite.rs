//! The contract of a storage backend, tested on the sled backend and on the fake backends.
//!
//! The objects are stored in numbered sets, the *generations*. A generation's *applied record*
//! names the log entry up to which its objects are complete.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use caravel_api::Key;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Backend;
use super::memory::MemoryDisk;
use super::sled::SledBackend;
use crate::simulation::Disk;

/// Runs `test` on each backend. `test` receives a function that opens the backend. Calling that
/// function again reopens the same data.
fn on_each(test: impl Fn(&mut dyn FnMut() -> Box<dyn Backend>)) {
    let disk = MemoryDisk::default();
    test(&mut || Box::new(disk.clone()));
    let simulated = Disk::new();
    test(&mut || Box::new(simulated.powered()));
    let dir = tempfile::tempdir().unwrap();
    let open = |path: &Path| SledBackend::open(&path.join("db"), 1 << 20).unwrap();
    test(&mut || Box::new(open(dir.path())));
}

/// The byte with which the log record at `index` is filled.
fn fill_byte(index: u64) -> u8 {
    (index % 251) as u8
}

fn record(index: u64, length: usize) -> (u64, Vec<u8>) {
    (index, vec![fill_byte(index); length])
}

/// Asserts that each log record has its [`fill_byte`], and returns their indexes and lengths.
fn verified_log(backend: &mut dyn Backend) -> Vec<(u64, usize)> {
    let mut found = Vec::new();
    backend
        .scan_log(&mut |index, bytes| {
            assert!(bytes.iter().all(|byte| *byte == fill_byte(index)));
            found.push((index, bytes.len()));
            Ok(())
        })
        .unwrap();
    found
}

#[test]
fn the_log_returns_records_of_any_length_in_order() {
    on_each(|open| {
        let mut backend = open();
        backend
            .append(vec![
                record(1, 10),
                record(2, 0),
                record(3, 65_536),
                record(4, 65_537),
                record(5, 700_000),
            ])
            .unwrap();
        backend.append(vec![record(6, 131_072)]).unwrap();
        backend.flush().unwrap();
        let all = [
            (1, 10),
            (2, 0),
            (3, 65_536),
            (4, 65_537),
            (5, 700_000),
            (6, 131_072),
        ];
        assert_eq!(verified_log(&mut *backend), all);
        drop(backend);
        let mut backend = open();
        assert_eq!(verified_log(&mut *backend), all);
        assert_eq!(backend.read_log(3, 6).unwrap().len(), 3);
        backend.truncate(5).unwrap();
        assert_eq!(verified_log(&mut *backend), all[..4]);
        backend.append(vec![record(5, 1)]).unwrap();
        // Remove the records below index 4, one per call. The result is true once none is left.
        while !backend.purge(4, 1).unwrap() {}
        assert_eq!(verified_log(&mut *backend), [(4, 65_537), (5, 1)]);
        assert!(backend.purge(4, 10).unwrap());
    });
}

#[test]
fn objects_change_together_with_their_applied_record() {
    const GENERATION: u64 = 7;
    const OTHER_GENERATION: u64 = 8;
    on_each(|open| {
        let mut backend = open();
        let objects = |backend: &mut dyn Backend| {
            let mut found = Vec::new();
            backend
                .scan_objects(GENERATION, &mut |key, record| {
                    found.push((key.to_string(), record.len()));
                    io::Result::Ok(())
                })
                .unwrap();
            found
        };
        let key = |name: &str| Key::from(format!("/registry/core/pods/a/{name}"));
        let put = |name: &str, length: usize| (key(name), Some(vec![1; length]));
        let delete = |name: &str| (key(name), None);
        backend
            .write_objects(
                GENERATION,
                vec![put("a", 5), put("a-b", 200_000), put("b", 1)],
                Some(b"one"),
            )
            .unwrap();
        backend
            .write_objects(OTHER_GENERATION, vec![put("z", 5)], None)
            .unwrap();
        backend.flush().unwrap();
        drop(backend);
        let mut backend = open();
        let key_text = |name: &str| key(name).to_string();
        assert_eq!(
            objects(&mut *backend),
            [
                (key_text("a"), 5),
                (key_text("a-b"), 200_000),
                (key_text("b"), 1)
            ]
        );
        assert_eq!(
            backend.applied(GENERATION).unwrap().as_deref(),
            Some(&b"one"[..])
        );
        assert_eq!(backend.applied(OTHER_GENERATION).unwrap(), None);
        backend
            .write_objects(
                GENERATION,
                vec![put("a-b", 70_000), delete("b")],
                Some(b"two"),
            )
            .unwrap();
        assert_eq!(
            objects(&mut *backend),
            [(key_text("a"), 5), (key_text("a-b"), 70_000)]
        );
        // A write without an applied record keeps the previous one.
        backend
            .write_objects(GENERATION, vec![delete("a-b"), put("a", 6)], None)
            .unwrap();
        assert_eq!(objects(&mut *backend), [(key_text("a"), 6)]);
        assert_eq!(
            backend.applied(GENERATION).unwrap().as_deref(),
            Some(&b"two"[..])
        );
        assert_eq!(
            backend.generations().unwrap(),
            [GENERATION, OTHER_GENERATION]
        );
        // Remove one object per call. The result is true once none is left.
        while !backend.drop_generation(OTHER_GENERATION, 1).unwrap() {}
        assert_eq!(backend.generations().unwrap(), [GENERATION]);
    });
}

/// Returns keys that are prefixes of each other. Each new key extends an earlier key by a random
/// character, or by bytes that a backend might use as a separator.
fn related_keys(random: &mut StdRng) -> Vec<Key> {
    const SUFFIXES: [&str; 5] = ["\0", "\0\0\0\0\x01", "\0\0\0\0\x02", "\x01", "\u{ff}"];
    let mut keys = vec![Key::from("a"), Key::from("a\0\0\0\0\x01")];
    // The sled backend hashes keys of more than 400 bytes. The suffixes take 395 across that limit.
    keys.extend([0, 395, 5000].map(|bytes| Key::from("l".repeat(bytes))));
    while keys.len() < 40 {
        let mut key = keys[random.random_range(0..keys.len())].to_string();
        if random.random_bool(0.8) {
            key.push_str(SUFFIXES[random.random_range(0..SUFFIXES.len())]);
        } else {
            key.push(random.random::<char>());
        }
        keys.push(Key::from(key));
    }
    keys
}

/// Checks that the backend has exactly the objects of `model` in generation 0. They are read twice:
/// in one scan, and one at a time.
fn assert_holds(backend: &mut dyn Backend, model: &BTreeMap<Key, Vec<u8>>) {
    let mut scanned: Vec<(Key, Vec<u8>)> = Vec::new();
    let each = &mut |key: Key, record: Vec<u8>| {
        scanned.push((key, record));
        io::Result::Ok(())
    };
    backend.scan_objects(0, each).unwrap();
    assert!(scanned.len() == model.len() && BTreeMap::from_iter(scanned.clone()) == *model);
    let mut after: Option<&Key> = None;
    for object in &scanned {
        let next = backend.objects_after(0, after, 1).unwrap();
        assert!(next.first() == Some(object), "after {after:?}");
        after = Some(&object.0);
    }
    assert!(backend.objects_after(0, after, 1).unwrap().is_empty());
}

#[test]
fn objects_with_similar_keys_do_not_collide() {
    // The sled backend splits values into pieces of 4096 bytes.
    const LENGTHS: [usize; 5] = [1, 100, 4096, 4097, 9000];
    on_each(|open| {
        let mut random = StdRng::seed_from_u64(1);
        let keys = related_keys(&mut random);
        let mut model = BTreeMap::<Key, Vec<u8>>::new();
        for is_atomic in [true, false].repeat(4) {
            let mut backend = open();
            assert_holds(&mut *backend, &model);
            let mut ops = BTreeMap::new();
            for _ in 0..30 {
                let key = keys[random.random_range(0..keys.len())].clone();
                if random.random_bool(0.25) {
                    model.remove(&key);
                    ops.insert(key, None);
                    continue;
                }
                let mut record = vec![0_u8; LENGTHS[random.random_range(0..LENGTHS.len())]];
                random.fill(&mut record[..]);
                model.insert(key.clone(), record.clone());
                ops.insert(key, Some(record));
            }
            // An applied record makes all operations one atomic write.
            let applied = is_atomic.then_some(&b"applied"[..]);
            backend
                .write_objects(0, Vec::from_iter(ops), applied)
                .unwrap();
            backend.flush().unwrap();
            assert_holds(&mut *backend, &model);
        }
    });
}

#[test]
fn metadata_keeps_the_last_value_of_each_name() {
    on_each(|open| {
        let mut backend = open();
        backend.put_meta("vote", b"1").unwrap();
        backend.put_meta("vote", b"2").unwrap();
        backend.put_meta("other", b"").unwrap();
        backend.flush().unwrap();
        drop(backend);
        let meta = open().meta().unwrap();
        assert_eq!(meta.get("vote").map(Vec::as_slice), Some(&b"2"[..]));
        assert_eq!(meta.len(), 2);
    });
}

#[test]
fn the_fake_forgets_what_was_not_flushed() {
    let disk = MemoryDisk::tracking_flushes();
    let mut backend = disk.clone();
    backend.append(vec![record(1, 1)]).unwrap();
    backend.flush().unwrap();
    backend.append(vec![record(2, 1)]).unwrap();
    assert_eq!(verified_log(&mut disk.power_cut()), [(1, 1)]);
    disk.fail("no space");
    assert!(backend.append(vec![record(3, 1)]).is_err());
}
