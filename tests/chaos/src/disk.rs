//! An in-memory file system that simulates power failures, and tracks what `fsync` has made
//! durable. `fuse.rs` mounts this file system. Files and directories are identified by their inode
//! numbers.
//!
//! Readers see a write at once. As in POSIX, nothing is guaranteed for data that was not synced. At
//! a power failure:
//! - Each 512-byte sector that was written since its file's last `fsync` independently reverts to
//!   any of the contents that it has had since then.
//! - A file that has grown keeps any part of the growth. A truncation is atomic.
//! - The unsynced changes to directory entries are undone, from the newest back to a random point.
//!
//! As on ext4, an `fsync` of a file also makes its directory entry durable.

pub mod fuse;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::path::Path;

pub const ROOT: u64 = 1;
const SECTOR: usize = 512;

#[derive(Debug, Default)]
pub struct File {
    pub bytes: Vec<u8>,
    /// For each sector that was written since the last sync, its contents before each of those
    /// writes, oldest first. If a synced sector A is overwritten with B and then with C, this has
    /// `[A, B]`, and `bytes` has C.
    versions: BTreeMap<usize, Vec<[u8; SECTOR]>>,
    /// The file's length at the last sync.
    durable_len: usize,
}

#[derive(Debug)]
pub enum Node {
    File(File),
    Dir(BTreeMap<String, u64>),
}

/// A change of a directory entry that is not durable yet. `before` and `after` are the inodes to
/// which the name refers, or `None` if it does not exist.
#[derive(Debug)]
struct EntryChange {
    dir: u64,
    name: String,
    before: Option<u64>,
    after: Option<u64>,
    /// Whether this is the second half of an atomic exchange, and is undone only together with the
    /// first.
    completes_exchange: bool,
}

/// The effects of a power failure.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// The number of sectors that were not synced.
    pub unsynced: usize,
    /// The number of those sectors that have lost their last write.
    pub lost: usize,
    /// The number of changes to directory entries that were undone.
    pub undone_entries: usize,
}

#[derive(Debug)]
pub struct Disk {
    nodes: BTreeMap<u64, Node>,
    /// The next unused inode number.
    next: u64,
    unsynced_entries: Vec<EntryChange>,
    /// Whether `fsync` does nothing. This is a deliberate defect, which a test must detect.
    pub ignores_sync: bool,
}

impl Default for Disk {
    fn default() -> Self {
        Disk {
            nodes: BTreeMap::from([(ROOT, Node::Dir(BTreeMap::new()))]),
            next: ROOT + 1,
            unsynced_entries: Vec::new(),
            ignores_sync: false,
        }
    }
}

impl Disk {
    /// Creates a disk with a durable copy of the directory `from`.
    pub fn load(from: &Path) -> std::io::Result<Self> {
        let mut disk = Disk::default();
        disk.load_into(ROOT, from)?;
        disk.unsynced_entries.clear();
        Ok(disk)
    }

    fn load_into(&mut self, dir: u64, from: &Path) -> std::io::Result<()> {
        for entry in std::fs::read_dir(from)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.file_type()?.is_dir() {
                let inode = self.create(dir, &name, Node::Dir(BTreeMap::new()));
                self.load_into(inode, &entry.path())?;
            } else {
                let bytes = std::fs::read(entry.path())?;
                let durable_len = bytes.len();
                let file = File {
                    bytes,
                    durable_len,
                    ..File::default()
                };
                self.create(dir, &name, Node::File(file));
            }
        }
        Ok(())
    }

    pub fn node(&self, inode: u64) -> Option<&Node> {
        self.nodes.get(&inode)
    }

    pub fn child(&self, dir: u64, name: &str) -> Option<u64> {
        match self.nodes.get(&dir)? {
            Node::Dir(names) => names.get(name).copied(),
            Node::File(_) => None,
        }
    }

    pub fn create(&mut self, dir: u64, name: &str, node: Node) -> u64 {
        let inode = self.next;
        self.next += 1;
        self.nodes.insert(inode, node);
        self.set_entry(dir, name, Some(inode));
        inode
    }

    /// Points `name` to the inode `after`, or removes the name. A power failure may undo the change
    /// until it is synced.
    pub fn set_entry(&mut self, dir: u64, name: &str, after: Option<u64>) {
        let before = self.set_name(dir, name, after);
        self.unsynced_entries.push(EntryChange {
            dir,
            name: name.to_owned(),
            before,
            after,
            completes_exchange: false,
        });
    }

    /// Swaps two entries atomically, as `RENAME_EXCHANGE` does.
    pub fn exchange(&mut self, dir: u64, first: &str, second: &str) {
        let (of_first, of_second) = (self.child(dir, first), self.child(dir, second));
        self.set_entry(dir, first, of_second);
        self.set_entry(dir, second, of_first);
        if let Some(last) = self.unsynced_entries.last_mut() {
            last.completes_exchange = true;
        }
    }

    /// Changes a directory entry without recording the change. Returns the previous inode.
    fn set_name(&mut self, dir: u64, name: &str, after: Option<u64>) -> Option<u64> {
        let Some(Node::Dir(names)) = self.nodes.get_mut(&dir) else {
            return None;
        };
        match after {
            Some(inode) => names.insert(name.to_owned(), inode),
            None => names.remove(name),
        }
    }

    pub fn write(&mut self, inode: u64, at: usize, bytes: &[u8]) -> bool {
        let Some(Node::File(file)) = self.nodes.get_mut(&inode) else {
            return false;
        };
        let end = at + bytes.len();
        file.save_old_sectors(at, end);
        if file.bytes.len() < end {
            file.bytes.resize(end, 0);
        }
        file.bytes[at..end].copy_from_slice(bytes);
        true
    }

    pub fn resize(&mut self, inode: u64, length: usize) -> bool {
        let Some(Node::File(file)) = self.nodes.get_mut(&inode) else {
            return false;
        };
        file.save_old_sectors(length, file.bytes.len());
        file.bytes.resize(length, 0);
        true
    }

    /// The number of a file's sectors that were written since its last sync.
    pub fn unsynced(&self, inode: u64) -> usize {
        match self.nodes.get(&inode) {
            Some(Node::File(file)) => file.versions.len(),
            _ => 0,
        }
    }

    pub fn sync(&mut self, inode: u64) {
        if self.ignores_sync {
            return;
        }
        let is_dir = match self.nodes.get_mut(&inode) {
            Some(Node::File(file)) => {
                file.versions.clear();
                file.durable_len = file.bytes.len();
                false
            }
            Some(Node::Dir(_)) => true,
            None => return,
        };
        // Forget the changes that are now durable: those in this directory, or to this file's name.
        self.unsynced_entries.retain(|change| {
            if is_dir {
                change.dir != inode
            } else {
                change.after != Some(inode)
            }
        });
    }

    /// Simulates a power failure that loses a random part of the unsynced changes.
    pub fn cut(&mut self, seed: u64) -> Losses {
        let mut random = StdRng::seed_from_u64(seed);
        self.lose_power(&mut |most| random.random_range(0..=most))
    }

    /// Simulates a power failure that loses all unsynced changes.
    pub fn lose(&mut self) -> Losses {
        self.lose_power(&mut |_| 0)
    }

    /// Simulates a power failure. `choose(n)` decides how many of `n` unsynced changes survive.
    fn lose_power(&mut self, choose: &mut dyn FnMut(usize) -> usize) -> Losses {
        let mut losses = Losses::default();
        let mut kept = choose(self.unsynced_entries.len());
        // Never keep only the first half of an exchange.
        let first_undone = self.unsynced_entries.get(kept);
        if first_undone.is_some_and(|change| change.completes_exchange) {
            kept += 1;
        }
        for undone in self.unsynced_entries.split_off(kept).into_iter().rev() {
            self.set_name(undone.dir, &undone.name, undone.before);
            losses.undone_entries += 1;
        }
        self.unsynced_entries.clear();
        for node in self.nodes.values_mut() {
            if let Node::File(file) = node {
                file.cut(choose, &mut losses);
            }
        }
        losses
    }
}

impl File {
    /// Saves the sectors that overlap the bytes `from..to`, before those are changed.
    fn save_old_sectors(&mut self, from: usize, to: usize) {
        for sector in from / SECTOR..to.div_ceil(SECTOR) {
            let mut old = [0; SECTOR];
            let begin = (sector * SECTOR).min(self.bytes.len());
            let end = ((sector + 1) * SECTOR).min(self.bytes.len());
            old[..end - begin].copy_from_slice(&self.bytes[begin..end]);
            self.versions.entry(sector).or_default().push(old);
        }
    }

    /// Applies a power failure to this file. `choose` is as in `Disk::lose_power`.
    fn cut(&mut self, choose: &mut dyn FnMut(usize) -> usize, losses: &mut Losses) {
        // First choose the file's length, between its synced length and its current one.
        let short = self.durable_len.min(self.bytes.len());
        let long = self.durable_len.max(self.bytes.len());
        let length = if self.bytes.len() < self.durable_len {
            // A truncation is atomic, so it counts as one change.
            let is_truncation_kept = choose(1) == 1;
            if is_truncation_kept { short } else { long }
        } else {
            short + choose(long - short)
        };
        // Make room for the sectors of an undone truncation. Then choose each sector's contents.
        self.bytes.resize(long, 0);
        for (sector, versions) in std::mem::take(&mut self.versions) {
            losses.unsynced += 1;
            // `versions[n]` is the sector after `n` writes. If all survive, `bytes` is correct.
            let surviving_writes = choose(versions.len());
            let is_reverted = surviving_writes < versions.len();
            let begin = sector * SECTOR;
            let end = (begin + SECTOR).min(self.bytes.len());
            if is_reverted && begin < end {
                self.bytes[begin..end].copy_from_slice(&versions[surviving_writes][..end - begin]);
            }
            // A sector also counts as lost if the chosen length cuts it off.
            losses.lost += usize::from(is_reverted || end > length);
        }
        self.bytes.truncate(length);
        self.durable_len = length;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(disk: &Disk, name: &str) -> Option<Vec<u8>> {
        match disk.node(disk.child(ROOT, name)?)? {
            Node::File(file) => Some(file.bytes.clone()),
            Node::Dir(_) => None,
        }
    }

    #[test]
    fn synced_sectors_survive_and_unsynced_ones_are_torn() {
        let mut torn = 0;
        for seed in 0..50 {
            let mut disk = Disk::default();
            let file = disk.create(ROOT, "a", Node::File(File::default()));
            disk.write(file, 0, &[1; 4 * SECTOR]);
            disk.sync(file);
            disk.write(file, SECTOR, &[2; 2 * SECTOR]);
            disk.write(file, 4 * SECTOR, &[3; SECTOR]);
            disk.cut(seed);
            let after = bytes(&disk, "a").unwrap();
            assert!(after.len() >= 4 * SECTOR && after.len() <= 5 * SECTOR);
            assert!(after[..SECTOR].iter().all(|byte| *byte == 1), "seed {seed}");
            assert!(after[3 * SECTOR..4 * SECTOR].iter().all(|byte| *byte == 1));
            let middle = [after[SECTOR], after[2 * SECTOR]];
            assert!(middle.iter().all(|byte| [1, 2].contains(byte)));
            torn += usize::from(middle[0] != middle[1]);
        }
        assert!(torn > 0, "one sector may be kept and the next lost");
    }

    #[test]
    fn an_entry_is_durable_once_its_directory_or_file_is_synced() {
        let mut gone = 0;
        for seed in 0..20 {
            let mut disk = Disk::default();
            let kept = disk.create(ROOT, "kept", Node::File(File::default()));
            disk.sync(kept);
            disk.create(ROOT, "also", Node::File(File::default()));
            disk.sync(ROOT);
            disk.create(ROOT, "loose", Node::File(File::default()));
            disk.set_entry(ROOT, "kept", None);
            disk.cut(seed);
            assert!(bytes(&disk, "also").is_some());
            gone += usize::from(bytes(&disk, "loose").is_none());
            if bytes(&disk, "loose").is_none() {
                assert!(
                    bytes(&disk, "kept").is_some(),
                    "newer changes are undone first"
                );
            }
        }
        assert!(gone > 0 && gone < 20);
    }

    #[test]
    fn a_total_loss_discards_all_unsynced_changes() {
        let mut disk = Disk::default();
        let file = disk.create(ROOT, "a", Node::File(File::default()));
        disk.write(file, 0, &[1; SECTOR]);
        disk.sync(file);
        disk.write(file, 0, &[2; SECTOR]);
        disk.write(file, 0, &[3; 2 * SECTOR]);
        disk.create(ROOT, "b", Node::File(File::default()));
        let losses = disk.lose();
        assert_eq!(
            (losses.unsynced, losses.lost, losses.undone_entries),
            (2, 2, 1)
        );
        assert_eq!(bytes(&disk, "a"), Some(vec![1; SECTOR]));
        assert_eq!(bytes(&disk, "b"), None);
    }

    #[test]
    fn a_disk_that_ignores_fsync_loses_synced_data() {
        let lost = (0..20).any(|seed| {
            let mut disk = Disk {
                ignores_sync: true,
                ..Disk::default()
            };
            let file = disk.create(ROOT, "a", Node::File(File::default()));
            disk.write(file, 0, &[1; SECTOR]);
            disk.sync(file);
            disk.sync(ROOT);
            disk.cut(seed);
            bytes(&disk, "a") != Some(vec![1; SECTOR])
        });
        assert!(lost);
    }
}
