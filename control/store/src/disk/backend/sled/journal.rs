//! One of the two journal files to which new log records are written in turn.
//!
//! A file is written sequentially, then reused from its start. Each record's checksum covers the
//! previous record's checksum, so stale data after the newest record is never mistaken for its
//! continuation.

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Read as _};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bytes::{Buf as _, BufMut as _};

/// The files, in the database's directory.
pub const JOURNALS: [&str; 2] = ["journal-0", "journal-1"];
/// It grows by so much, filled with zeros: a write into what is there changes neither its length nor its blocks.
const GROW: usize = 256 << 10;
/// Before each record: its index (8 bytes), its length (4), the checksum of the record before it (4), and its own of all this
/// and the record (4).
const HEADER: usize = 20;
/// No log reaches this index: at 10,000 entries a second, it takes over 50 years.
const MAX_INDEX: u64 = 1 << 44;

pub struct Journal {
    file: File,
    /// The most bytes of it.
    size: usize,
    length: usize,
    end: usize,
    /// The newest record's checksum; a random number where there is none.
    last: u32,
}

/// Where a record is.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Extent {
    at: usize,
    length: usize,
    /// The checksum of the record before it.
    before: u32,
}

impl Extent {
    /// The offset of its header.
    pub fn start(&self) -> usize {
        self.at - HEADER
    }

    pub fn length(&self) -> usize {
        self.length
    }
}

impl Journal {
    /// Opens or makes the file; with it come the places of its records by index, up to the first that is not whole.
    pub fn open(path: &Path, size: usize) -> io::Result<(Self, Vec<(u64, Extent)>)> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        // A process that was killed may have left what it wrote unsynced.
        file.sync_all()?;
        let mut journal = Journal {
            length: usize::try_from(file.metadata()?.len()).unwrap_or(size),
            file,
            size,
            end: 0,
            last: caravel_host::random::value(),
        };
        let found = journal.find()?;
        Ok((journal, found))
    }

    fn find(&mut self) -> io::Result<Vec<(u64, Extent)>> {
        let mut file = BufReader::with_capacity(1 << 20, &self.file);
        let mut found = Vec::new();
        let mut record = Vec::new();
        let mut head = [0; HEADER];
        while self.end + HEADER <= self.length {
            file.read_exact(&mut head)?;
            let mut fields = &head[..];
            let (index, length) = (fields.get_u64(), fields.get_u32() as usize);
            let (before, sum) = (fields.get_u32(), fields.get_u32());
            let follows = found.is_empty() || before == self.last;
            if !follows || self.end + HEADER + length > self.length {
                break;
            }
            record.resize(length, 0);
            file.read_exact(&mut record)?;
            if sum != checksum(index, before, &record) {
                break;
            }
            let at = self.end + HEADER;
            found.push((index, Extent { at, length, before }));
            self.end = at + length;
            self.last = sum;
        }
        Ok(found)
    }

    /// Is there room for `records` in this round?
    pub fn fits(&self, records: &[(u64, Vec<u8>)]) -> bool {
        self.end + size(records) <= self.size
    }

    /// Is it more than half full?
    pub fn is_half(&self) -> bool {
        self.end > self.size / 2
    }

    /// Adds records that fit; they are on the disk when this returns.
    pub fn write(&mut self, records: &[(u64, Vec<u8>)]) -> io::Result<Vec<Extent>> {
        let (mut bytes, mut places) = (Vec::with_capacity(size(records)), Vec::new());
        let mut last = self.last;
        for (index, record) in records {
            let (length, before) = (record.len(), last);
            last = checksum(*index, before, record);
            bytes.put_u64(*index);
            bytes.put_u32(length as u32);
            bytes.put_u32(before);
            bytes.put_u32(last);
            let at = self.end + bytes.len();
            places.push(Extent { at, length, before });
            bytes.put_slice(record);
        }
        while self.length < self.end + bytes.len() {
            self.file.write_all_at(&vec![0; GROW], self.length as u64)?;
            self.length += GROW;
        }
        self.file.write_all_at(&bytes, self.end as u64)?;
        self.file.sync_data()?;
        self.end += bytes.len();
        self.last = last;
        Ok(places)
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Of the file.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Where the next record goes.
    pub fn end(&self) -> usize {
        self.end
    }

    /// Shortens the file, but not below its records.
    pub fn trim(&mut self, length: usize) -> io::Result<()> {
        self.length = length.clamp(self.end, self.length);
        self.file.set_len(self.length as u64)?;
        self.file.sync_data()
    }

    /// The file, if it is still to grow: it needs room on the disk.
    pub fn growing(&self) -> Option<&File> {
        (self.length < self.size).then_some(&self.file)
    }

    pub fn read(&self, place: &Extent) -> io::Result<Vec<u8>> {
        let mut record = vec![0; place.length];
        self.file.read_exact_at(&mut record, place.at as u64)?;
        Ok(record)
    }

    /// The next record goes to the start. What is here may be read back until then.
    pub fn restart(&mut self) {
        (self.end, self.last) = (0, caravel_host::random::value());
    }

    /// Forgets the record at `place` and all after it: they are never read back.
    pub fn cut(&mut self, place: &Extent) -> io::Result<()> {
        (self.end, self.last) = (place.start(), place.before);
        self.forget()
    }

    /// Forgets everything.
    pub fn clear(&mut self) -> io::Result<()> {
        self.restart();
        self.forget()
    }

    /// From now on nothing can be written.
    #[cfg(test)]
    pub fn fail(&mut self, path: &Path) {
        self.file = File::open(path).expect("it is there");
    }

    fn forget(&mut self) -> io::Result<()> {
        if self.end + HEADER <= self.length {
            self.file.write_all_at(&[0; HEADER], self.end as u64)?;
            self.file.sync_data()?;
        }
        Ok(())
    }
}

/// Calls `each` with every intact record in the journals of the database `dir`, also with those behind damage. Some may be stale:
/// from an earlier round, or truncated by a leader. A missing file has no records.
pub fn scavenge(dir: &Path, each: &mut dyn FnMut(u64, &[u8])) -> io::Result<()> {
    for name in JOURNALS {
        let bytes = match std::fs::read(dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            bytes => bytes?,
        };
        let mut at = 0;
        while at < bytes.len() {
            match intact_record(&bytes[at..]) {
                Some((index, record)) => {
                    each(index, record);
                    at += HEADER + record.len();
                }
                None => at += 1,
            }
        }
    }
    Ok(())
}

/// The record at the start of `bytes`, with its index.
fn intact_record(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (mut fields, rest) = bytes.split_at_checked(HEADER)?;
    let (index, length) = (fields.get_u64(), fields.get_u32() as usize);
    // This spares nearly every offset a checksum.
    if length == 0 || index > MAX_INDEX {
        return None;
    }
    let (before, sum) = (fields.get_u32(), fields.get_u32());
    let record = rest.get(..length)?;
    (sum == checksum(index, before, record)).then_some((index, record))
}

fn size(records: &[(u64, Vec<u8>)]) -> usize {
    records
        .iter()
        .map(|(_, record)| HEADER + record.len())
        .sum()
}

/// Of a record, where it stands and what it stands behind.
fn checksum(index: u64, before: u32, record: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&index.to_be_bytes());
    sum.update(&before.to_be_bytes());
    sum.update(record);
    sum.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::path::PathBuf;

    const SIZE: usize = 1 << 20;

    type Records = Vec<(u64, Vec<u8>)>;

    fn some(indexes: std::ops::Range<u64>) -> Records {
        indexes
            .map(|index| (index, vec![index as u8; 40 + index as usize % 7]))
            .collect()
    }

    fn at(dir: &tempfile::TempDir) -> (PathBuf, Journal) {
        let path = dir.path().join("journal");
        let (journal, none) = Journal::open(&path, SIZE).unwrap();
        assert!(none.is_empty());
        (path, journal)
    }

    fn found(path: &Path) -> Records {
        let (journal, found) = Journal::open(path, SIZE).unwrap();
        let read = found.iter();
        read.map(|(index, place)| (*index, journal.read(place).unwrap()))
            .collect()
    }

    #[test]
    fn a_round_ends_where_an_older_one_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut journal) = at(&dir);
        journal.write(&some(1..30)).unwrap();
        journal.write(&some(30..40)).unwrap();
        assert_eq!(found(&path), some(1..40));
        journal.restart();
        // As long as the first three were, so that the fourth stands right behind.
        journal.write(&some(8..11)).unwrap();
        assert_eq!(found(&path), some(8..11));
        let (mut journal, _) = Journal::open(&path, SIZE).unwrap();
        journal.write(&some(11..13)).unwrap();
        assert_eq!(found(&path), some(8..13));
        journal.clear().unwrap();
        assert!(found(&path).is_empty());
        assert!(!journal.fits(&[(1, vec![0; SIZE])]));
    }

    #[test]
    fn what_was_cut_off_does_not_come_again() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut journal) = at(&dir);
        let places = journal.write(&some(1..30)).unwrap();
        journal.cut(&places[9]).unwrap();
        assert_eq!(found(&path), some(1..10));
        // Another record of the same length, and behind it what was there.
        let other = (10, vec![0xff; some(10..11)[0].1.len()]);
        journal.write(std::slice::from_ref(&other)).unwrap();
        assert_eq!(found(&path), [some(1..10), vec![other]].concat());
    }

    #[test]
    fn damage_leaves_a_beginning_and_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut journal) = at(&dir);
        let all = some(250..262);
        journal.write(&all).unwrap();
        let whole = fs::read(&path).unwrap()[..journal.end + 100].to_vec();
        for at in 0..journal.end {
            for damage in [1, 0x80] {
                let mut bytes = whole.clone();
                bytes[at] ^= damage;
                fs::write(&path, &bytes).unwrap();
                let found = found(&path);
                assert!(found.len() < all.len(), "{at}");
                assert_eq!(found, all[..found.len()], "{at}");
            }
            fs::write(&path, &whole[..at]).unwrap();
            let found = found(&path);
            assert_eq!(found, all[..found.len()], "{at}");
        }
    }
}
