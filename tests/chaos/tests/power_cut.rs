//! Cuts the power of a store while it starts or writes. Afterwards the store must open again, and
//! still have every write that it acknowledged.
//!
//! The store runs in a child process, on a FUSE file system that discards a random part of the
//! unsynced changes at a power failure. Each object holds a number that rises with every write. The
//! environment variable `POWER_CUTS` sets the number of repetitions.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::iter;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const PROGRAM: &str = env!("CARGO_BIN_EXE_caravel-chaos");
/// How long the store writes before each power failure. Some runs are longer than five seconds,
/// because only then does the store begin to move changes from its log to its database, sled.
const RUN_MILLIS: [u64; 5] = [100, 5_500, 700, 6_500, 7_500];
/// An upper bound on the number of disk changes while the store starts. A start makes about 50.
const MAX_STEPS: u64 = 200;
const TIMEOUT: Duration = Duration::from_secs(120);
/// A file in the store's directory that exists as soon as the store has opened.
const EXISTS_ONCE_OPEN: &str = "guard";
/// A minimum size in sectors that makes the disk count every change, and not only large syncs.
const EVERY_CHANGE: usize = 0;
/// About the size in disk sectors of a segment, the unit in which sled allocates its file.
const SEGMENT_SECTORS: usize = 1000;

/// The newest number of each object, by the object's name.
type NumbersByName = BTreeMap<String, u64>;

/// The FUSE file system, which stays mounted until this is dropped.
struct Disk {
    child: Child,
    /// Closing this pipe makes the process unmount the file system and exit.
    commands: Option<ChildStdin>,
    responses: BufReader<ChildStdout>,
}

impl Disk {
    fn mount(dir: &Path) -> Self {
        let mut child = Command::new(PROGRAM)
            .arg("disk")
            .arg(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let commands = child.stdin.take();
        let responses = BufReader::new(child.stdout.take().unwrap());
        let mut disk = Disk {
            child,
            commands,
            responses,
        };
        assert_eq!(disk.response(), "mounted");
        disk
    }

    fn response(&mut self) -> String {
        let mut line = String::new();
        self.responses.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    fn send(&mut self, command: &str) -> String {
        writeln!(self.commands.as_mut().unwrap(), "{command}").unwrap();
        self.response()
    }

    /// Simulates a power failure. Returns a description for the messages of failed assertions.
    fn cut(&mut self) -> String {
        let seed: u32 = rand::random();
        // The response counts unsynced sectors, lost sectors, and undone directory changes.
        let losses = self.send(&format!("cut {seed}"));
        format!("seed {seed}, sectors unsynced, lost, names: {losses}")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        drop(self.commands.take());
        let _ = self.child.wait();
    }
}

/// A store that writes until it is killed.
struct StoreProcess {
    child: Child,
    /// Receives the objects that the store found, once it has opened.
    found: Receiver<NumbersByName>,
    /// The thread that collects the writes that the store has acknowledged.
    write_collector: Option<JoinHandle<NumbersByName>>,
}

impl StoreProcess {
    fn start(dir: &Path, keys: &Path, flags: &[&str]) -> Self {
        let mut child = Command::new(PROGRAM)
            .arg("store")
            .args([dir, keys])
            .args(flags)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (opened, found) = mpsc::channel();
        let write_collector = Some(thread::spawn(move || {
            let mut lines = output.lines().map_while(Result::ok).peekable();
            // The store prints the objects that it found, then the line `open`, and then its
            // writes.
            let recovered = parse_numbers(iter::from_fn(|| lines.next_if(|line| line != "open")));
            if lines.next().is_some() {
                let _ = opened.send(recovered);
            }
            parse_numbers(lines)
        }));
        StoreProcess {
            child,
            found,
            write_collector,
        }
    }

    /// Kills the store, and returns the writes that it had acknowledged.
    fn kill(&mut self) -> NumbersByName {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        self.write_collector.take().unwrap().join().unwrap()
    }
}

impl Drop for StoreProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Parses the store's output, whose lines are `has NAME NUMBER` or `wrote NAME NUMBER`.
fn parse_numbers(lines: impl Iterator<Item = String>) -> NumbersByName {
    let mut objects = NumbersByName::new();
    for line in lines {
        let words: Vec<&str> = line.split(' ').collect();
        let [_, name, number] = words[..] else {
            panic!("the store says {line:?}");
        };
        let number: u64 = number.parse().unwrap();
        let newest = objects.entry(name.to_owned()).or_default();
        *newest = number.max(*newest);
    }
    objects
}

/// A store on a disk of its own.
struct StoreOnDisk {
    disk: Disk,
    dir: tempfile::TempDir,
    keys: tempfile::TempDir,
    /// The writes that all earlier runs of the store have acknowledged.
    acknowledged: NumbersByName,
    /// A description of the last power failure, for the messages of failed assertions.
    last_cut: String,
}

impl StoreOnDisk {
    /// Returns `None` if the test must be skipped, because it needs root and FUSE.
    fn new() -> Option<Self> {
        if caravel_support::skip::without_root() {
            return None;
        }
        if !Path::new("/dev/fuse").exists() {
            caravel_support::skip::report("needs /dev/fuse");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        Some(StoreOnDisk {
            disk: Disk::mount(dir.path()),
            dir,
            keys: tempfile::tempdir().unwrap(),
            acknowledged: NumbersByName::new(),
            last_cut: "nothing yet".to_owned(),
        })
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("new/store")
    }

    /// Asserts that `found` has every acknowledged write.
    fn check(&self, found: &NumbersByName) {
        for (name, number) in &self.acknowledged {
            let (has, cut) = (found.get(name), &self.last_cut);
            // A missing object fails too, because `None` is less than any `Some`.
            assert!(
                has >= Some(number),
                "{name}: wrote {number}, has {has:?}; {cut}"
            );
        }
    }

    /// Starts the store, waits until it has opened, and checks that it has lost no write.
    fn open(&self, flags: &[&str]) -> StoreProcess {
        let store = StoreProcess::start(&self.data(), self.keys.path(), flags);
        let Ok(found) = store.found.recv() else {
            panic!("the store does not open; {}", self.last_cut);
        };
        self.check(&found);
        store
    }

    /// Kills the store, records the writes that it acknowledged, and cuts the disk's power.
    fn cut(&mut self, mut store: StoreProcess) {
        let wrote = store.kill();
        // If the store has opened without being checked yet, check it against the earlier runs.
        if let Ok(found) = store.found.try_recv() {
            self.check(&found);
        }
        self.acknowledged.extend(wrote);
        self.last_cut = self.disk.cut();
    }

    /// Opens and checks the store, and cuts the power `run_millis` after `file` has appeared in its
    /// directory.
    fn run_then_cut(&mut self, file: &str, run_millis: u64, flags: &[&str]) {
        let store = self.open(flags);
        let deadline = Instant::now() + TIMEOUT;
        while !self.data().join(file).exists() {
            assert!(Instant::now() < deadline, "no {file}; {}", self.last_cut);
            thread::sleep(Duration::from_micros(500));
        }
        thread::sleep(Duration::from_millis(run_millis));
        self.cut(store);
    }

    /// Starts the store, and cuts the power once it has made `changes` changes to the disk. If
    /// `min_sectors` is above 0, only syncs of at least that many sectors count. Returns whether
    /// the store had opened by then.
    fn run_until_change(&mut self, changes: u64, min_sectors: usize, flags: &[&str]) -> bool {
        // After `changes` changes, the disk fails every further one. That freezes it until the cut.
        self.disk.send(&format!("limit {changes} {min_sectors}"));
        let mut store = StoreProcess::start(&self.data(), self.keys.path(), flags);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            // The store may exit once the disk fails. Check for an exit before checking the limit,
            // so that such an exit is never taken for a crash.
            let has_ended = store.child.try_wait().unwrap().is_some();
            // `left` returns how many changes remain until the limit.
            if self.disk.send("left") == "0" {
                break;
            }
            assert!(!has_ended, "the store has exited; {}", self.last_cut);
            assert!(
                Instant::now() < deadline,
                "the store hangs; {}",
                self.last_cut
            );
            thread::sleep(Duration::from_millis(1));
        }
        let found = store.found.try_recv();
        if let Ok(found) = &found {
            self.check(found);
        }
        self.cut(store);
        self.last_cut += &format!(", after {changes} changes");
        found.is_ok()
    }
}

/// The number of power failures that a test should cause.
fn cuts(default: usize) -> usize {
    std::env::var("POWER_CUTS").map_or(default, |count| count.parse().unwrap())
}

#[test]
fn acknowledged_writes_survive_power_failures() {
    let Some(mut setup) = StoreOnDisk::new() else {
        return;
    };
    for (done, run_millis) in RUN_MILLIS.iter().cycle().enumerate() {
        // Stop after the requested number of cuts, but only once the store has over 100 objects. A
        // slow machine may take up to ten times as many runs to get there.
        let objects = setup.acknowledged.len();
        if done >= cuts(RUN_MILLIS.len()) && objects > 100 {
            break;
        }
        assert!(done < 10 * cuts(RUN_MILLIS.len()), "only {objects} objects");
        setup.run_then_cut(EXISTS_ONCE_OPEN, *run_millis, &[]);
    }
    setup.open(&[]);
}

#[test]
fn a_store_survives_a_power_failure_during_defragmentation() {
    let Some(mut setup) = StoreOnDisk::new() else {
        return;
    };
    // Defragmentation copies the database to `sled.new`, and then swaps the directories. The power
    // fails up to `max_millis` after the file appears: during the copy, or around the swap.
    let moments = [
        ("sled.new", 50),
        ("sled.new/journal-1", 8),
        ("sled.new/journal-1", 100),
    ];
    for (file, max_millis) in moments.iter().cycle().take(cuts(12) + 1) {
        // `--reclaim` makes the store defragment itself continuously.
        setup.run_then_cut(file, rand::random_range(0..*max_millis), &["--reclaim"]);
    }
    assert!(!setup.acknowledged.is_empty());
}

#[test]
fn a_store_survives_a_power_failure_while_it_writes_large_objects() {
    let Some(mut setup) = StoreOnDisk::new() else {
        return;
    };
    // The power fails just before a sync of at least one segment. `--eager` moves changes from the
    // log to sled at once.
    for _ in 0..cuts(8) {
        setup.run_until_change(rand::random_range(1..16), SEGMENT_SECTORS, &["--eager"]);
    }
    setup.open(&[]);
    assert!(!setup.acknowledged.is_empty());
}

/// Yields the numbers of disk changes after which to cut the power, from 1 to `MAX_STEPS`. Each
/// number comes `times` times, because two cuts at the same point can lose different changes.
fn steps(times: usize) -> impl Iterator<Item = u64> {
    (1..=MAX_STEPS).flat_map(move |step| iter::repeat_n(step, times))
}

/// Cuts the power of a new store at its first disk change, of another at its second, and so on.
/// The test is complete once a store has opened before the cut.
#[test]
fn a_store_survives_a_power_failure_at_each_step_of_its_first_start() {
    for changes in steps(cuts(2)) {
        let Some(mut setup) = StoreOnDisk::new() else {
            return;
        };
        let was_open = setup.run_until_change(changes, EVERY_CHANGE, &["--reclaim"]);
        setup.open(&[]);
        if was_open {
            return;
        }
    }
    panic!("a start takes more than {MAX_STEPS} steps");
}

#[test]
fn a_store_survives_a_power_failure_at_each_step_of_a_restart() {
    for changes in steps(cuts(1)) {
        let Some(mut setup) = StoreOnDisk::new() else {
            return;
        };
        // The first run leaves a log. The second leaves a snapshot of that log, and more log
        // entries.
        for _ in 0..2 {
            setup.run_then_cut(EXISTS_ONCE_OPEN, 20, &["--reclaim"]);
        }
        let was_open = setup.run_until_change(changes, EVERY_CHANGE, &["--reclaim"]);
        setup.open(&[]);
        if was_open {
            return;
        }
    }
    panic!("a start takes more than {MAX_STEPS} steps");
}
