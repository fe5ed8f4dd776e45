//! The power goes while a store writes, from its first moment on: it opens again, and has all that it acknowledged.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const PROGRAM: &str = env!("CARGO_BIN_EXE_caravel-chaos");
/// How long the store writes before each cut. It writes objects behind the log, after five seconds.
const LIVES: [u64; 5] = [100, 5_500, 700, 6_500, 7_500];

/// By name, the newest number.
type Objects = BTreeMap<String, u64>;

/// A disk in memory, mounted until this is dropped.
struct Disk(Child, Option<ChildStdin>, BufReader<ChildStdout>);

impl Disk {
    fn mount(dir: &Path) -> Self {
        let mut child = Command::new(PROGRAM)
            .arg("disk")
            .arg(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let orders = child.stdin.take();
        let answers = BufReader::new(child.stdout.take().unwrap());
        let mut disk = Disk(child, orders, answers);
        assert_eq!(disk.answer(), "mounted");
        disk
    }

    fn answer(&mut self) -> String {
        let mut line = String::new();
        self.2.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    fn cut(&mut self) -> String {
        let seed: u32 = rand::random();
        writeln!(self.1.as_mut().unwrap(), "cut {seed}").unwrap();
        format!(
            "seed {seed}, sectors unsynced, lost, names: {}",
            self.answer()
        )
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        drop(self.1.take());
        let _ = self.0.wait();
    }
}

/// A store that writes until it is killed.
struct Life {
    child: Child,
    wrote: Option<JoinHandle<Objects>>,
}

impl Life {
    /// With what it found.
    fn begin(dir: &Path, keys: &Path, flags: &[&str]) -> (Self, Objects) {
        let mut child = Command::new(PROGRAM)
            .arg("store")
            .args([dir, keys])
            .args(flags)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let found = objects(
            lines
                .by_ref()
                .map_while(Result::ok)
                .take_while(|line| line != "open"),
        );
        let wrote = thread::spawn(move || objects(lines.map_while(Result::ok)));
        let wrote = Some(wrote);
        (Life { child, wrote }, found)
    }

    fn end(mut self) -> Objects {
        self.child.kill().unwrap();
        self.wrote.take().unwrap().join().unwrap()
    }
}

impl Drop for Life {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn objects(lines: impl Iterator<Item = String>) -> Objects {
    let mut objects = Objects::new();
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
struct Machine {
    disk: Disk,
    dir: tempfile::TempDir,
    keys: tempfile::TempDir,
    acknowledged: Objects,
    last_cut: String,
}

impl Machine {
    /// `None` if the test is skipped.
    fn new() -> Option<Self> {
        if caravel_support::skip::without_root() {
            return None;
        }
        if !Path::new("/dev/fuse").exists() {
            caravel_support::skip::report("needs /dev/fuse");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        Some(Machine {
            disk: Disk::mount(dir.path()),
            dir,
            keys: tempfile::tempdir().unwrap(),
            acknowledged: Objects::new(),
            last_cut: "nothing yet".to_owned(),
        })
    }

    /// Opens and checks the store, and cuts the power `life` milliseconds after `file` has appeared in it.
    fn run(&mut self, file: &str, life: u64, flags: &[&str]) {
        let data = self.dir.path().join("new/store");
        let (store, found) = Life::begin(&data, self.keys.path(), flags);
        for (name, number) in &self.acknowledged {
            let (has, cut) = (found.get(name), &self.last_cut);
            assert!(
                has >= Some(number),
                "{name}: wrote {number}, has {has:?}; {cut}"
            );
        }
        let deadline = Instant::now() + Duration::from_secs(120);
        while !data.join(file).exists() {
            assert!(Instant::now() < deadline, "no {file}; {}", self.last_cut);
            thread::sleep(Duration::from_micros(500));
        }
        thread::sleep(Duration::from_millis(life));
        self.acknowledged.extend(store.end());
        self.last_cut = self.disk.cut();
    }
}

fn cuts(default: usize) -> usize {
    std::env::var("POWER_CUTS").map_or(default, |count| count.parse().unwrap())
}

#[test]
fn a_store_keeps_what_it_acknowledged_when_the_power_goes() {
    let Some(mut machine) = Machine::new() else {
        return;
    };
    for life in LIVES.iter().cycle().take(cuts(LIVES.len()) + 1) {
        machine.run("guard", *life, &[]);
    }
    let objects = machine.acknowledged.len();
    assert!(objects > 100, "{objects}");
}

#[test]
fn the_power_may_go_while_disk_space_is_returned() {
    let Some(mut machine) = Machine::new() else {
        return;
    };
    // During the copy, and around the exchange.
    let moments = [
        ("sled.new", 50),
        ("sled.new/journal-1", 8),
        ("sled.new/journal-1", 100),
    ];
    for (file, spread) in moments.iter().cycle().take(cuts(12) + 1) {
        machine.run(file, rand::random_range(0..*spread), &["--reclaim"]);
    }
    assert!(!machine.acknowledged.is_empty());
}
