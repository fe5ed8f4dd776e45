//! Tests that *reclaiming* disk space loses no data. Reclaiming proceeds in steps. It either
//! shrinks the Raft log's two journal files, or defragments the database: it builds a copy in
//! `unused_dir`, and then exchanges the two directories.
//!
//! Random writes continue between the steps. They also go to an in-memory model, with which the
//! database is compared.

use std::collections::BTreeMap;
use std::path::Path;

use caravel_api::Key;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::disk::backend::Backend;
use crate::disk::backend::memory::MemoryDisk;

const CACHE: u64 = 1 << 20;
/// The generation of the objects. Only a Raft snapshot starts another one.
const GENERATION: u64 = 0;

/// The contents of a backend. Log records and objects are represented by their checksums.
#[derive(Debug, Default, PartialEq)]
struct Contents {
    log: Vec<(u64, u32)>,
    meta: BTreeMap<String, Vec<u8>>,
    objects: Vec<(Key, u32)>,
    applied: Option<Vec<u8>>,
}

fn contents(backend: &mut dyn Backend, log_from: u64) -> Contents {
    let mut found = Contents {
        meta: backend.meta().unwrap(),
        applied: backend.applied(GENERATION).unwrap(),
        ..Contents::default()
    };
    for (index, record) in backend.read_log(log_from, u64::MAX).unwrap() {
        found.log.push((index, crc32fast::hash(&record)));
    }
    let each = &mut |key, record: Vec<u8>| {
        found.objects.push((key, crc32fast::hash(&record)));
        Ok(())
    };
    backend.scan_objects(GENERATION, each).unwrap();
    found
}

struct Harness {
    backend: SledBackend,
    model: MemoryDisk,
    random: StdRng,
    /// The indexes that the log has.
    log: std::ops::Range<u64>,
    dir: tempfile::TempDir,
}

impl Harness {
    fn new(seed: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut harness = Harness {
            backend: SledBackend::open(&dir.path().join("sled"), CACHE).unwrap(),
            model: MemoryDisk::default(),
            random: StdRng::seed_from_u64(seed),
            log: 0..0,
            dir,
        };
        harness.write(150);
        harness
    }

    /// Applies `change` to the backend and to the model.
    fn on_both(&mut self, change: impl Fn(&mut dyn Backend) -> io::Result<()>) {
        change(&mut self.backend).unwrap();
        change(&mut self.model).unwrap();
    }

    /// Applies `count` random operations to the backend and to the model, and flushes both.
    fn write(&mut self, count: usize) {
        for _ in 0..count {
            let record = vec![self.random.random::<u8>(); self.random.random_range(1..12_000)];
            let number = self.random.random_range(0..60);
            let key = Key::from(format!("/registry/core/pods/a/{number}"));
            let (start, end) = (self.log.start, self.log.end);
            let put = || vec![(key.clone(), Some(record.clone()))];
            let remove = || vec![(key.clone(), None)];
            // This stands for the record of the last applied log entry.
            let applied = Some(&record[..1]);
            // The width of an arm's range is the weight of its operation.
            match self.random.random_range(0..20) {
                0..4 => self.on_both(|backend| backend.write_objects(GENERATION, put(), None)),
                4..7 => self.on_both(|backend| backend.write_objects(GENERATION, put(), applied)),
                7..9 => self.on_both(|backend| backend.write_objects(GENERATION, remove(), None)),
                9 => self.on_both(|backend| backend.put_meta("vote", &record[..1])),
                10 if end > start + 1 => {
                    self.log.end -= 1;
                    self.on_both(|backend| backend.truncate(end - 1));
                }
                11..13 => {
                    self.log.start = end.min(start + 3);
                    let below = self.log.start;
                    self.on_both(|backend| backend.purge(below, 1000).map(drop));
                }
                13 => {
                    let SledBackend { log, disk, .. } = &mut self.backend;
                    log.copy_to_sled(10_000, disk).unwrap();
                }
                _ => {
                    self.log.end += 1;
                    self.on_both(|backend| backend.append(vec![(end, record.clone())]));
                    self.on_both(|backend| backend.flush_log());
                }
            }
        }
        self.on_both(|backend| backend.flush());
    }

    /// Compares the backend with the model. Then compares a copy of its files, which is what a
    /// killed process would leave.
    fn assert_matches_model(&mut self, when: &str) {
        let expected = contents(&mut self.model, self.log.start);
        let found = contents(&mut self.backend, self.log.start);
        assert_eq!(found, expected, "{when}");
        let after_kill = tempfile::tempdir().unwrap();
        for file in ["conf", "db", JOURNALS[0], JOURNALS[1]] {
            fs::copy(self.backend.dir.join(file), after_kill.path().join(file)).unwrap();
        }
        let mut reopened = SledBackend::open(after_kill.path(), CACHE).unwrap();
        let found = contents(&mut reopened, self.log.start);
        assert_eq!(found, expected, "{when}, after a kill");
    }

    /// Finishes reclaiming, and waits until the unused directory is deleted.
    fn finish(&mut self) {
        while self.backend.is_reclaiming() {
            self.backend.step_reclaim().unwrap();
        }
        // Dropping the old `Disposal` waits for the thread that deletes the directory.
        self.backend.disposal = Disposal::default();
        assert!(!self.backend.unused_dir().exists());
    }
}

fn inode(path: &Path) -> u64 {
    fs::metadata(path).unwrap().ino()
}

#[test]
fn writes_during_a_copy_are_kept_and_a_kill_at_any_step_loses_nothing() {
    let mut harness = Harness::new(1);
    for round in 1..=2 {
        let old = inode(&harness.backend.dir);
        harness.backend.begin_defragmentation();
        let mut steps = 0;
        while harness.backend.is_reclaiming() {
            harness.write(10);
            harness.backend.step_reclaim().unwrap();
            steps += 1;
            harness.assert_matches_model(&format!("round {round}, step {steps}"));
        }
        assert!(steps > 2);
        assert_eq!(harness.backend.policy.completions, round);
        assert_ne!(inode(&harness.backend.dir), old);
        harness.finish();
        harness.write(20);
        harness.assert_matches_model("after the exchange");
    }
    // The new database is locked, as the old one was.
    assert!(SledBackend::open(&harness.backend.dir, CACHE).is_err());
}

#[test]
fn a_failed_copy_is_deleted_and_changes_nothing() {
    // Each of these makes a defragmentation fail: a Raft snapshot arrives, a stray file is in the
    // copy's directory, or that directory is deleted.
    let disturbances: [fn(&mut SledBackend); 3] = [
        |backend| {
            backend
                .write_objects(GENERATION + 1, Vec::new(), Some(b"a snapshot"))
                .unwrap()
        },
        |backend| fs::write(backend.unused_dir().join(JOURNALS[1]), "in the way").unwrap(),
        |backend| fs::remove_dir_all(backend.unused_dir()).unwrap(),
    ];
    let mut harness = Harness::new(2);
    let old = inode(&harness.backend.dir);
    for (case, disturb) in disturbances.iter().enumerate() {
        harness.backend.begin_defragmentation();
        harness.backend.step_reclaim().unwrap();
        disturb(&mut harness.backend);
        harness.finish();
        harness.write(5);
        harness.assert_matches_model(&format!("case {case}"));
        assert_eq!(inode(&harness.backend.dir), old, "case {case}");
    }
    // Closing the backend deletes an unfinished copy.
    harness.backend.begin_defragmentation();
    drop(harness.backend);
    assert_eq!(fs::read_dir(harness.dir.path()).unwrap().count(), 1);
}

#[test]
fn a_database_behind_a_symlink_is_not_defragmented() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let link = dir.path().join("sled");
    std::os::unix::fs::symlink(other.path(), &link).unwrap();
    let mut backend = SledBackend::open(&link, CACHE).unwrap();
    backend.begin_defragmentation();
    assert!(!backend.is_reclaiming());
}

#[test]
fn a_large_value_is_found_after_the_directory_was_renamed() {
    let mut harness = Harness::new(3);
    harness.backend.begin_defragmentation();
    harness.finish();
    // sled keeps so large a value in a file of its own, which it opens by path.
    harness.on_both(|backend| backend.put_meta("large", &vec![7; 600_000]));
    harness.on_both(|backend| backend.flush());
    assert!(
        fs::read_dir(harness.backend.dir.join("blobs"))
            .unwrap()
            .count()
            > 0
    );
    drop(harness.backend);
    let mut backend = SledBackend::open(&harness.dir.path().join("sled"), CACHE).unwrap();
    assert_eq!(backend.meta().unwrap(), harness.model.meta().unwrap());
}

#[test]
fn journals_shrink_and_a_kill_at_any_step_loses_nothing() {
    /// The unused bytes that each journal may keep. Setting `journal_slack` starts the shrinking.
    const SLACK: usize = 300_000;
    let mut harness = Harness::new(4);
    for round in 0..3 {
        // Fill the journals with 100 records, and purge all but the last two.
        let (first, end) = (harness.log.end, harness.log.end + 100);
        let first_kept = end - 2;
        harness.log = first_kept..end;
        let records = (first..end).map(|index| (index, vec![round; 10_000]));
        harness.on_both(|backend| backend.append(records.clone().collect()));
        harness.on_both(|backend| backend.flush());
        harness.on_both(|backend| backend.purge(first_kept, 10_000).map(drop));
        harness.backend.journal_slack = Some(SLACK);
        while harness.backend.is_reclaiming() {
            harness.backend.step_reclaim().unwrap();
            harness.assert_matches_model(&format!("round {round}"));
            harness.write(usize::from(round));
        }
        for journal in harness.backend.log.files() {
            assert!(journal.metadata().unwrap().len() <= SLACK as u64);
        }
    }
}
