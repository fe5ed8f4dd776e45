//! A journal: one of the two files to which new Raft log records are appended alternately.
//!
//! A journal is written sequentially, and then overwritten from its start. One such pass is a *round*. Each header
//! repeats the previous record's checksum, so the records of a round form a chain. Reading stops where the chain
//! breaks, and so never mistakes a stale record of an earlier round for the next one:
//!
//! ```text
//! round 1:  | 1 | 2 | 3 | 4 | 5 |
//! round 2:  | 8 | 9 | 3 | 4 | 5 |    3 does not repeat 9's checksum, so only 8 and 9 are read
//! ```

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Read as _};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bytes::{Buf as _, BufMut as _};

/// The names of the journal files in the database's directory.
pub const JOURNALS: [&str; 2] = ["journal-0", "journal-1"];
/// The file grows by this many zero bytes at a time. Later writes then change neither the file's
/// length nor its allocated blocks, so syncing such a write is cheap.
const GROW_BYTES: usize = 256 << 10;
/// The length of a record's header: its index (8 bytes), its length (4), the previous record's checksum (4), and its
/// own checksum (4).
const HEADER: usize = 20;
/// No Raft log reaches this index. At 10,000 entries a second, that would take over 50 years.
const MAX_INDEX: u64 = 1 << 44;

pub struct Journal {
    file: File,
    /// The size at which the journal is full.
    size: usize,
    /// The length of the file.
    length: usize,
    /// The offset at which the next record is written.
    end: usize,
    /// The newest record's checksum, or a random number if this round has no record yet.
    last_checksum: u32,
}

/// The location of a record in its journal.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Extent {
    /// The offset of the record's body, which follows its header.
    at: usize,
    length: usize,
    /// The previous record's checksum.
    previous_checksum: u32,
}

impl Extent {
    /// The offset of the record's header.
    pub fn start(&self) -> usize {
        self.at - HEADER
    }

    pub fn length(&self) -> usize {
        self.length
    }
}

impl Journal {
    /// Opens or creates the file. Also returns the index and location of each record, up to the first one that is torn
    /// or stale.
    pub fn open(path: &Path, size: usize) -> io::Result<(Self, Vec<(u64, Extent)>)> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        // A killed process may have left unsynced writes.
        file.sync_all()?;
        let mut journal = Journal {
            length: usize::try_from(file.metadata()?.len()).unwrap_or(size),
            file,
            size,
            end: 0,
            last_checksum: caravel_host::random::value(),
        };
        let found = journal.read_chain()?;
        Ok((journal, found))
    }

    /// Reads the chain of records from the start of the file, and sets the write position after the
    /// last record.
    fn read_chain(&mut self) -> io::Result<Vec<(u64, Extent)>> {
        let mut file = BufReader::with_capacity(1 << 20, &self.file);
        let mut found = Vec::new();
        let mut record = Vec::new();
        let mut head = [0; HEADER];
        while self.end + HEADER <= self.length {
            file.read_exact(&mut head)?;
            let mut fields = &head[..];
            let (index, length) = (fields.get_u64(), fields.get_u32() as usize);
            let (previous_checksum, own_checksum) = (fields.get_u32(), fields.get_u32());
            let follows = found.is_empty() || previous_checksum == self.last_checksum;
            if !follows || self.end + HEADER + length > self.length {
                break;
            }
            record.resize(length, 0);
            file.read_exact(&mut record)?;
            if own_checksum != checksum(index, previous_checksum, &record) {
                break;
            }
            let at = self.end + HEADER;
            found.push((
                index,
                Extent {
                    at,
                    length,
                    previous_checksum,
                },
            ));
            self.end = at + length;
            self.last_checksum = own_checksum;
        }
        Ok(found)
    }

    /// Whether `records` fit into the rest of this round.
    pub fn fits(&self, records: &[(u64, Vec<u8>)]) -> bool {
        self.end + encoded_size(records) <= self.size
    }

    /// Whether the journal is more than half full.
    pub fn is_half_full(&self) -> bool {
        self.end > self.size / 2
    }

    /// Appends `records` and syncs them. The caller has checked that they fit.
    pub fn write(&mut self, records: &[(u64, Vec<u8>)]) -> io::Result<Vec<Extent>> {
        let (mut bytes, mut extents) = (Vec::with_capacity(encoded_size(records)), Vec::new());
        let mut last_checksum = self.last_checksum;
        for (index, record) in records {
            let (length, previous_checksum) = (record.len(), last_checksum);
            last_checksum = checksum(*index, previous_checksum, record);
            bytes.put_u64(*index);
            bytes.put_u32(length as u32);
            bytes.put_u32(previous_checksum);
            bytes.put_u32(last_checksum);
            let at = self.end + bytes.len();
            extents.push(Extent {
                at,
                length,
                previous_checksum,
            });
            bytes.put_slice(record);
        }
        while self.length < self.end + bytes.len() {
            self.file
                .write_all_at(&vec![0; GROW_BYTES], self.length as u64)?;
            self.length += GROW_BYTES;
        }
        self.file.write_all_at(&bytes, self.end as u64)?;
        self.file.sync_data()?;
        self.end += bytes.len();
        self.last_checksum = last_checksum;
        Ok(extents)
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// The length of the file, including its unused end.
    pub fn length(&self) -> usize {
        self.length
    }

    /// The offset at which the next record is written.
    pub fn end(&self) -> usize {
        self.end
    }

    /// Shortens the file, but not below its records.
    pub fn trim(&mut self, length: usize) -> io::Result<()> {
        self.length = length.clamp(self.end, self.length);
        self.file.set_len(self.length as u64)?;
        self.file.sync_data()
    }

    /// Returns the file if it has not reached its full size, and so will need more disk space.
    pub fn growing(&self) -> Option<&File> {
        (self.length < self.size).then_some(&self.file)
    }

    pub fn read(&self, extent: &Extent) -> io::Result<Vec<u8>> {
        let mut record = vec![0; extent.length];
        self.file.read_exact_at(&mut record, extent.at as u64)?;
        Ok(record)
    }

    /// Starts a new round. Until the round's first write, reopening the file still finds the old
    /// records.
    pub fn start_new_round(&mut self) {
        (self.end, self.last_checksum) = (0, caravel_host::random::value());
    }

    /// Durably discards the record at `extent` and all later ones.
    pub fn discard_from(&mut self, extent: &Extent) -> io::Result<()> {
        (self.end, self.last_checksum) = (extent.start(), extent.previous_checksum);
        self.end_chain()
    }

    /// Durably discards all records.
    pub fn clear(&mut self) -> io::Result<()> {
        self.start_new_round();
        self.end_chain()
    }

    /// Makes every later write fail, by reopening the file read-only.
    #[cfg(test)]
    pub fn fail(&mut self, path: &Path) {
        self.file = File::open(path).expect("it is there");
    }

    /// Zeroes the header at the write position, so that reopening the file finds no record from
    /// there on.
    fn end_chain(&mut self) -> io::Result<()> {
        if self.end + HEADER <= self.length {
            self.file.write_all_at(&[0; HEADER], self.end as u64)?;
            self.file.sync_data()?;
        }
        Ok(())
    }
}

/// Calls `each` with every intact record in the journals of the database `dir`, including those
/// that follow a damaged part. Some records may be stale, because they are from an earlier round,
/// or because a Raft leader has truncated the log. A missing file has no records.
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
    // These cheap tests reject nearly every offset without computing a checksum.
    if length == 0 || index > MAX_INDEX {
        return None;
    }
    let (previous_checksum, own_checksum) = (fields.get_u32(), fields.get_u32());
    let record = rest.get(..length)?;
    (own_checksum == checksum(index, previous_checksum, record)).then_some((index, record))
}

fn encoded_size(records: &[(u64, Vec<u8>)]) -> usize {
    records
        .iter()
        .map(|(_, record)| HEADER + record.len())
        .sum()
}

/// The checksum of a record, its index, and the previous record's checksum.
fn checksum(index: u64, previous_checksum: u32, record: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&index.to_be_bytes());
    sum.update(&previous_checksum.to_be_bytes());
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

    fn sample_records(indexes: std::ops::Range<u64>) -> Records {
        indexes
            .map(|index| (index, vec![index as u8; 40 + index as usize % 7]))
            .collect()
    }

    fn new_journal(dir: &tempfile::TempDir) -> (PathBuf, Journal) {
        let path = dir.path().join("journal");
        let (journal, none) = Journal::open(&path, SIZE).unwrap();
        assert!(none.is_empty());
        (path, journal)
    }

    fn found(path: &Path) -> Records {
        let (journal, found) = Journal::open(path, SIZE).unwrap();
        let read = found.iter();
        read.map(|(index, extent)| (*index, journal.read(extent).unwrap()))
            .collect()
    }

    #[test]
    fn stale_records_of_an_earlier_round_are_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut journal) = new_journal(&dir);
        journal.write(&sample_records(1..30)).unwrap();
        journal.write(&sample_records(30..40)).unwrap();
        assert_eq!(found(&path), sample_records(1..40));
        journal.start_new_round();
        // Records 8 to 10 have the same lengths as records 1 to 3, so the stale fourth record
        // follows directly.
        journal.write(&sample_records(8..11)).unwrap();
        assert_eq!(found(&path), sample_records(8..11));
        let (mut journal, _) = Journal::open(&path, SIZE).unwrap();
        journal.write(&sample_records(11..13)).unwrap();
        assert_eq!(found(&path), sample_records(8..13));
        journal.clear().unwrap();
        assert!(found(&path).is_empty());
        assert!(!journal.fits(&[(1, vec![0; SIZE])]));
    }

    #[test]
    fn truncated_records_do_not_reappear() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut journal) = new_journal(&dir);
        let extents = journal.write(&sample_records(1..30)).unwrap();
        journal.discard_from(&extents[9]).unwrap();
        assert_eq!(found(&path), sample_records(1..10));
        // The new record has the same length as the old one, so the stale records follow directly.
        let other = (10, vec![0xff; sample_records(10..11)[0].1.len()]);
        journal.write(std::slice::from_ref(&other)).unwrap();
        assert_eq!(found(&path), [sample_records(1..10), vec![other]].concat());
    }

    #[test]
    fn a_damaged_journal_yields_an_unchanged_prefix_of_its_records() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut journal) = new_journal(&dir);
        let all = sample_records(250..262);
        journal.write(&all).unwrap();
        let intact = fs::read(&path).unwrap()[..journal.end + 100].to_vec();
        for at in 0..journal.end {
            for damage in [1, 0x80] {
                let mut bytes = intact.clone();
                bytes[at] ^= damage;
                fs::write(&path, &bytes).unwrap();
                let found = found(&path);
                assert!(found.len() < all.len(), "{at}");
                assert_eq!(found, all[..found.len()], "{at}");
            }
            fs::write(&path, &intact[..at]).unwrap();
            let found = found(&path);
            assert_eq!(found, all[..found.len()], "{at}");
        }
    }
}
