//! Splits long records into pieces and joins them again. Error messages call the pieces "chunks".
//!
//! sled moves a large page to a separate file, which the store's `fdatasync` of the database file
//! does not cover. A page holds up to about 26 values before sled splits it, so short values keep
//! every page small. The first piece has a header with the number of pieces.

use std::io;

/// The longest value that is written to sled. A page of such values must stay below 128 KiB, which
/// is a quarter of sled's segment size.
pub const PIECE_BYTES: usize = 4 << 10;
/// The first byte of a stored record: the version of this layout.
const VERSION: u8 = 1;
/// The length of the header: the version byte, and the number of pieces as a `u32`.
const HEADER: usize = 5;

/// Splits `record` into pieces. An empty record has one empty piece.
pub fn pieces(record: &[u8]) -> impl ExactSizeIterator<Item = &[u8]> {
    let count = record.len().div_ceil(PIECE_BYTES).max(1);
    (0..count).map(|at| &record[at * PIECE_BYTES..record.len().min((at + 1) * PIECE_BYTES)])
}

/// The first of `count` pieces of `record`, with the header that says how many there are.
pub fn first_with_header(count: u32, record: &[u8]) -> Vec<u8> {
    let piece = &record[..record.len().min(PIECE_BYTES)];
    let mut value = Vec::with_capacity(HEADER + piece.len());
    value.push(VERSION);
    value.extend_from_slice(&count.to_be_bytes());
    value.extend_from_slice(piece);
    value
}

/// Splits what [`first_with_header`] returned into the number of pieces and the first piece.
pub fn split_header(value: &[u8]) -> io::Result<(u32, &[u8])> {
    let (header, piece) = value
        .split_first_chunk::<HEADER>()
        .ok_or_else(|| damaged("a record is too short".into()))?;
    if header[0] != VERSION {
        return Err(damaged(format!(
            "a record has version {}, which this binary does not support",
            header[0]
        )));
    }
    let count = u32::from_be_bytes([header[1], header[2], header[3], header[4]]);
    Ok((count, piece))
}

/// Reassembles records from their pieces. Pass a record's first piece to the method `first`, and
/// each later piece to `further`. Both return the record once it is complete.
pub struct Joiner<K> {
    open: Option<PartialRecord<K>>,
}

struct PartialRecord<K> {
    key: K,
    missing_pieces: u32,
    bytes: Vec<u8>,
}

impl<K> Joiner<K> {
    pub fn new() -> Self {
        Joiner { open: None }
    }

    /// Whether a record has been started and still lacks pieces.
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    pub fn first(&mut self, key: K, value: &[u8]) -> io::Result<Option<(K, Vec<u8>)>> {
        // The previous record must be complete.
        self.ensure_complete()?;
        let (count, piece) = split_header(value)?;
        self.open = Some(PartialRecord {
            key,
            missing_pieces: count.saturating_sub(1),
            bytes: piece.to_vec(),
        });
        Ok(self.take_if_complete())
    }

    pub fn further(&mut self, value: &[u8]) -> io::Result<Option<(K, Vec<u8>)>> {
        let Some(record) = &mut self.open else {
            return Err(damaged("a record's first chunk is missing".into()));
        };
        if record.missing_pieces == 0 {
            return Err(damaged("a record has too many chunks".into()));
        }
        record.missing_pieces -= 1;
        record.bytes.extend_from_slice(value);
        Ok(self.take_if_complete())
    }

    fn take_if_complete(&mut self) -> Option<(K, Vec<u8>)> {
        let record = self.open.take_if(|record| record.missing_pieces == 0)?;
        Some((record.key, record.bytes))
    }

    /// Fails if a record still lacks pieces.
    pub fn ensure_complete(&self) -> io::Result<()> {
        if self.open.is_some() {
            Err(damaged("a record is missing chunks".into()))
        } else {
            Ok(())
        }
    }
}

pub fn damaged(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
