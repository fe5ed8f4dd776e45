//! The power goes while a store writes, from its first moment on: it opens again, and has all that it acknowledged.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::Duration;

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
    fn begin(dir: &Path, keys: &Path) -> (Self, Objects) {
        let mut child = Command::new(PROGRAM)
            .arg("store")
            .args([dir, keys])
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

#[test]
fn a_store_keeps_what_it_acknowledged_when_the_power_goes() {
    if caravel_support::skip::without_root() {
        return;
    }
    if !Path::new("/dev/fuse").exists() {
        return caravel_support::skip::report("needs /dev/fuse");
    }
    let (disk, keys) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let lives = std::env::var("POWER_CUTS").map_or(LIVES.len(), |count| count.parse().unwrap());
    let (data, keys) = (disk.path().join("new/store"), keys.path());
    let mut mounted = Disk::mount(disk.path());
    let (mut acknowledged, mut before) = (Objects::new(), "nothing yet".to_owned());
    for life in LIVES.iter().cycle().take(lives + 1) {
        let (store, found) = Life::begin(&data, keys);
        for (name, number) in &acknowledged {
            let has = found.get(name);
            assert!(
                has >= Some(number),
                "{name}: wrote {number}, has {has:?}; {before}"
            );
        }
        thread::sleep(Duration::from_millis(*life));
        acknowledged.extend(store.end());
        before = mounted.cut();
    }
    assert!(acknowledged.len() > 100, "{}", acknowledged.len());
}
