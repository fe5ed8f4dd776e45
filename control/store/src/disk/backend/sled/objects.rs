//! Lays out objects as the rows (key-value pairs) of a sled tree, and reads them back (ADR 93 and 94).
//!
//! An object's encrypted record is split into pieces, and each piece has a row. In this file, "key"
//! always means the object's key. A row's own key in sled is called its *name*, and variables such
//! as `row` and `first_row` hold names. The names are built like this:
//!
//! ```text
//! first piece, short key:   'k', the key with FF after each NUL
//! first piece, long key:    'l', the key's SHA-256 (the key is stored before the record)
//! each further piece:       the first piece's name, NUL, the piece's number
//! ```
//!
//! The byte `FF` never occurs in UTF-8, and no piece's number begins with `FF`, so two objects
//! never share a row.
//!
//! Releases up to 0.5.0 put even long keys into the row names, and did not escape NUL. Rewriting
//! such an object in the current layout is a *migration*. In the old layout, a first row can look
//! like a further piece, or sort between another object's pieces. The reader therefore finds pieces
//! by the count in the first row, and never by their order.

use std::collections::HashMap;
use std::io;

use caravel_api::Key;
use sha2::{Digest as _, Sha256};
use sled::{Batch, IVec};

use super::disk::Disk;
use super::failed;
use super::pieces::{PIECE_BYTES, damaged, first, pieces, split_header};
use super::tree::Tree;

/// The name of every object's row begins with `SHORT` or `LONG`. These rows therefore sort after
/// the tree's only other row, `a`, which holds the last applied log entry.
const SHORT: u8 = b'k';
const LONG: u8 = b'l';
const ESCAPE: u8 = 0xff;
/// The longest key, in bytes after escaping, that is written into row names instead of being
/// hashed. An index page of sled holds the names of about 256 rows. That page must stay below 128
/// KiB, or sled moves the page to a file that is never synced.
const MAX_SHORT_KEY: usize = 400;

/// An object as it was read from a tree.
pub struct Object {
    pub key: Key,
    /// The object's record. It is `None` if these rows are left over from an interrupted migration,
    /// in which case the object also exists completely in the current layout.
    pub record: Option<Vec<u8>>,
    pub pieces: u32,
    /// The object's first row, if that has the old layout.
    pub old_row: Option<IVec>,
}

fn is_long(key: &str) -> bool {
    key.len() > MAX_SHORT_KEY || key.len() + key.matches('\0').count() > MAX_SHORT_KEY
}

pub fn first_row(key: &str) -> Vec<u8> {
    if is_long(key) {
        return [&[LONG], &Sha256::digest(key)[..]].concat();
    }
    let mut row = Vec::with_capacity(1 + key.len());
    row.push(SHORT);
    for byte in key.bytes() {
        row.push(byte);
        if byte == 0 {
            row.push(ESCAPE);
        }
    }
    row
}

/// The name that release 0.5.0 gives to the first row of an object with a long key. Returns `None`
/// for a short key, and for a key with NUL, which that release cannot read back.
pub fn old_row(key: &str) -> Option<Vec<u8>> {
    (is_long(key) && !key.contains('\0')).then(|| [&[SHORT], key.as_bytes()].concat())
}

pub fn piece_row(first_row: &[u8], at: u32) -> Vec<u8> {
    [first_row, &[0], &at.to_be_bytes()].concat()
}

/// The bytes that are split into an object's pieces.
pub fn content(key: &str, record: Vec<u8>) -> Vec<u8> {
    if !is_long(key) {
        return record;
    }
    // The store bounds keys far below 4 GiB.
    let length = (key.len() as u32).to_be_bytes();
    [&length, key.as_bytes(), &record].concat()
}

/// Adds every piece of `content` to the batch.
pub fn insert(batch: &mut Batch, first_row: &[u8], content: &[u8]) {
    let pieces = pieces(content);
    batch.insert(first_row, first(pieces.len() as u32, content));
    for (at, piece) in (0..).zip(pieces).skip(1) {
        batch.insert(piece_row(first_row, at), piece);
    }
}

/// Rewrites the object at `old_row` in the current layout, and returns its new number of rows.
///
/// The old rows are removed one by one and not in a batch, because their names can add up to 500
/// MiB. The first row is removed last, so that a scan still recognizes the remaining rows after an
/// interruption.
pub fn migrate(tree: &mut Tree, disk: &mut Disk, old_row: &IVec) -> io::Result<u32> {
    let missing = || damaged("an object's first chunk is missing".into());
    let value = tree.get(old_row)?.ok_or_else(missing)?;
    let object = read(tree, old_row.clone(), &value)?;
    let row = first_row(&object.key);
    if let Some(record) = object.record {
        let content = content(&object.key, record);
        let mut batch = Batch::default();
        insert(&mut batch, &row, &content);
        tree.apply_batch(batch)?;
        disk.count_write(content.len())?;
    }
    for at in 1..object.pieces {
        tree.remove(piece_row(old_row, at))?;
        disk.count_write(old_row.len() + PIECE_BYTES)?;
    }
    tree.remove(old_row)?;
    Ok(split_header(&tree.get(&row)?.ok_or_else(missing)?)?.0)
}

/// Reads the objects with short keys in key order, and then the objects with long keys. A scan can
/// start `after` a key only in a tree whose objects need no migration.
pub fn scan(tree: &Tree, after: Option<&Key>) -> impl Iterator<Item = io::Result<Object>> {
    let start = match after {
        Some(key) => [&first_row(key)[..], &[0, ESCAPE]].concat(),
        None => vec![SHORT],
    };
    let mut read_objects = ReadObjects::default();
    tree.scan(start..).filter_map(move |row| match row {
        Ok((row, _)) if read_objects.skip_piece(&row) => None,
        Ok((row, value)) => Some(read(tree, row.clone(), &value).inspect(|object| {
            if object.pieces > 1 {
                read_objects.0.insert(row, object.pieces);
            }
        })),
        Err(error) => Some(Err(failed(error))),
    })
}

/// The objects that a scan has read, and whose further pieces the scan has yet to skip. It maps
/// each object's first row to its number of pieces.
#[derive(Default)]
struct ReadObjects(HashMap<IVec, u32>);

impl ReadObjects {
    /// Returns whether `row` is a further piece of one of these objects. After an object's last
    /// piece, the object is forgotten.
    fn skip_piece(&mut self, row: &[u8]) -> bool {
        let Some((first_row, [0, number @ ..])) = row.split_last_chunk::<5>() else {
            return false;
        };
        let at = u32::from_be_bytes(*number);
        let count = self.0.get(first_row).copied().unwrap_or(0);
        if at.checked_add(1) == Some(count) {
            self.0.remove(first_row);
        }
        (1..count).contains(&at)
    }
}

/// Reads the object that begins at `row`.
fn read(tree: &Tree, row: IVec, value: &[u8]) -> io::Result<Object> {
    let (pieces, first_piece) = split_header(value)?;
    let join = || {
        let mut content = first_piece.to_vec();
        for at in 1..pieces {
            let Some(piece) = tree.get(piece_row(&row, at))? else {
                let name = row.escape_ascii().to_string();
                return Err(damaged(format!("the object {name:.400} is missing chunks")));
            };
            content.extend_from_slice(&piece);
        }
        Ok(content)
    };
    if row[0] == LONG {
        let content = join()?;
        let (key, record) = split_key(&content)
            .filter(|(key, _)| row == first_row(key))
            .ok_or_else(|| damaged("a long key does not match its digest".into()))?;
        return Ok(Object {
            key: Key::from(key),
            record: Some(record.to_vec()),
            pieces,
            old_row: None,
        });
    }
    let mut key = row[1..].to_vec();
    key.retain(|byte| *byte != ESCAPE);
    let key = std::str::from_utf8(&key).map_err(|_| damaged("a key is not text".into()))?;
    let current_row = first_row(key);
    let is_old = row != current_row;
    let is_migrated = is_old && tree.get(&current_row)?.is_some();
    Ok(Object {
        key: Key::from(key),
        record: (!is_migrated).then(join).transpose()?,
        pieces,
        old_row: is_old.then_some(row),
    })
}

/// Splits what [`content`] returned for a long key.
fn split_key(content: &[u8]) -> Option<(&str, &[u8])> {
    let (length, rest) = content.split_first_chunk()?;
    let (key, record) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    Some((std::str::from_utf8(key).ok()?, record))
}

#[cfg(test)]
mod tests;
