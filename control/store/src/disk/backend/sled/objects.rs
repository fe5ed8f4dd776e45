//! Lays out objects as the rows (key-value pairs) of a sled tree, and reads them back.
//!
//! An object's encrypted record is split into pieces, and each piece has a row. "Key" always means
//! the object's key. A row's own key in sled is called its *name*, and is built like this (see
//! ADR 93 and 94):
//!
//! ```text
//! first piece, short key:   'k', the key with FF after each NUL
//! first piece, long key:    'l', the key's SHA-256 (the key is stored before the record)
//! each further piece:       the first piece's name, NUL, the piece's number
//! ```
//!
//! The byte `FF` escapes NUL, so that a key with NUL cannot look like a further piece of a shorter
//! key. That byte never occurs in UTF-8, and no piece's number begins with it.
//!
//! Releases up to 0.5.0 wrote the *old layout*, which neither hashes long keys nor escapes NUL.
//! Such objects are still read, and [`migrate`] rewrites them.

use std::collections::HashMap;
use std::io;

use caravel_api::Key;
use sha2::{Digest as _, Sha256};
use sled::{Batch, IVec};

use super::disk::Disk;
use super::pieces::{self, PIECE_BYTES, damaged, split_header};
use super::to_io_error;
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
    /// The number of pieces.
    pub pieces: u32,
    /// The name of the object's first row, if the object has the old layout.
    pub old_row_key: Option<IVec>,
}

fn is_long(key: &str) -> bool {
    key.len() > MAX_SHORT_KEY || key.len() + key.matches('\0').count() > MAX_SHORT_KEY
}

/// The name of the row that holds an object's first piece.
pub fn first_row(key: &str) -> Vec<u8> {
    if is_long(key) {
        return [&[LONG], &Sha256::digest(key)[..]].concat();
    }
    let mut name = Vec::with_capacity(1 + key.len());
    name.push(SHORT);
    for byte in key.bytes() {
        name.push(byte);
        if byte == 0 {
            name.push(ESCAPE);
        }
    }
    name
}

/// The name that release 0.5.0 gives to the first row of an object with a long key. Returns `None`
/// for a short key, and for a key with NUL, which that release cannot read back.
pub fn old_row_key(key: &str) -> Option<Vec<u8>> {
    (is_long(key) && !key.contains('\0')).then(|| [&[SHORT], key.as_bytes()].concat())
}

/// The name of the row that holds a further piece. The first piece counts as number 0.
pub fn piece_row(first_name: &[u8], number: u32) -> Vec<u8> {
    [first_name, &[0], &number.to_be_bytes()].concat()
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
pub fn insert(batch: &mut Batch, first_name: &[u8], content: &[u8]) {
    let all_pieces = pieces::pieces(content);
    let count = all_pieces.len() as u32;
    // The first row's value begins with the count.
    batch.insert(first_name, pieces::first_with_header(count, content));
    for (number, piece) in all_pieces.enumerate().skip(1) {
        batch.insert(piece_row(first_name, number as u32), piece);
    }
}

/// Rewrites an object in the current layout, and returns its new number of rows. `old_name` is the
/// name of its first row in the old layout.
///
/// Each old row repeats the long key in its name, so one object's names can add up to 500 MiB. The
/// old rows are therefore removed one by one and not in a batch. The first row is removed last, so
/// that a scan still recognizes the remaining rows after an interruption.
pub fn migrate(tree: &mut Tree, disk: &mut Disk, old_name: &IVec) -> io::Result<u32> {
    let missing = || damaged("an object's first chunk is missing".into());
    let old_value = tree.get(old_name)?.ok_or_else(missing)?;
    let object = read(tree, old_name.clone(), &old_value)?;
    let new_name = first_row(&object.key);
    // There is no record if an interrupted migration has already written the new rows.
    if let Some(record) = object.record {
        let new_content = content(&object.key, record);
        let mut batch = Batch::default();
        insert(&mut batch, &new_name, &new_content);
        tree.apply_batch(batch)?;
        disk.count_write(new_content.len())?;
    }
    for number in 1..object.pieces {
        tree.remove(piece_row(old_name, number))?;
        disk.count_write(old_name.len() + PIECE_BYTES)?;
    }
    tree.remove(old_name)?;
    let new_value = tree.get(&new_name)?.ok_or_else(missing)?;
    let (new_count, _) = split_header(&new_value)?;
    Ok(new_count)
}

/// Reads the objects with short keys in key order, and then the objects with long keys. A scan can
/// start `after` a key only in a tree whose objects need no migration.
pub fn scan(tree: &Tree, after: Option<&Key>) -> impl Iterator<Item = io::Result<Object>> {
    let start = match after {
        // Start just after the last piece of `key`. Every piece's number sorts before `ESCAPE`.
        Some(key) => [&first_row(key)[..], &[0, ESCAPE]].concat(),
        None => vec![SHORT],
    };
    // At an object's first row, `read` fetches all of its pieces, so their rows must be skipped.
    // The count in the first row identifies them. Names and order do not: in the old layout, a
    // first row can look like a further piece, or sort between another object's pieces.
    let mut pieces_to_skip = PiecesToSkip::default();
    tree.scan(start..).filter_map(move |row| {
        let (name, value) = match row {
            Ok(pair) => pair,
            Err(error) => return Some(Err(to_io_error(error))),
        };
        let is_further_piece = pieces_to_skip.check_off(&name);
        if is_further_piece {
            return None;
        }
        let result = read(tree, name.clone(), &value);
        if let Ok(object) = &result {
            pieces_to_skip.add(name, object.pieces);
        }
        Some(result)
    })
}

/// The objects whose further pieces a scan has yet to skip. It maps the name of each object's first
/// row to its number of pieces.
#[derive(Default)]
struct PiecesToSkip(HashMap<IVec, u32>);

impl PiecesToSkip {
    fn add(&mut self, first_name: IVec, count: u32) {
        if count > 1 {
            self.0.insert(first_name, count);
        }
    }

    /// Returns whether the row `name` is a further piece of one of these objects. After an object's
    /// last piece, the object is forgotten.
    fn check_off(&mut self, name: &[u8]) -> bool {
        // The name of a further piece ends in five bytes: NUL and the piece's number.
        let Some((first_name, [0, number_bytes @ ..])) = name.split_last_chunk::<5>() else {
            return false;
        };
        let Some(&count) = self.0.get(first_name) else {
            return false;
        };
        let number = u32::from_be_bytes(*number_bytes);
        if number == count - 1 {
            self.0.remove(first_name);
        }
        (1..count).contains(&number)
    }
}

/// Reads the object whose first row has this name and value.
fn read(tree: &Tree, name: IVec, value: &[u8]) -> io::Result<Object> {
    let (count, first_piece) = split_header(value)?;
    // A hashed name does not reveal the key, so the key is read from the content.
    if name[0] == LONG {
        let joined = join_pieces(tree, &name, first_piece, count)?;
        let (key, record) = split_key(&joined)
            .filter(|(key, _)| name == first_row(key))
            .ok_or_else(|| damaged("a long key does not match its digest".into()))?;
        return Ok(Object {
            key: Key::from(key),
            record: Some(record.to_vec()),
            pieces: count,
            old_row_key: None,
        });
    }
    // Otherwise the key is in the name. The object has the old layout if the current layout would
    // give that key a different name.
    let mut key_bytes = name[1..].to_vec();
    key_bytes.retain(|byte| *byte != ESCAPE);
    let key = std::str::from_utf8(&key_bytes).map_err(|_| damaged("a key is not text".into()))?;
    let current_name = first_row(key);
    let has_old_layout = name != current_name;
    let is_left_over = has_old_layout && tree.get(&current_name)?.is_some();
    let record = if is_left_over {
        None
    } else {
        Some(join_pieces(tree, &name, first_piece, count)?)
    };
    Ok(Object {
        key: Key::from(key),
        record,
        pieces: count,
        old_row_key: has_old_layout.then_some(name),
    })
}

/// Fetches an object's further pieces, and appends them to its first piece.
fn join_pieces(
    tree: &Tree,
    first_name: &[u8],
    first_piece: &[u8],
    count: u32,
) -> io::Result<Vec<u8>> {
    let mut joined = first_piece.to_vec();
    for number in 1..count {
        let Some(piece) = tree.get(piece_row(first_name, number))? else {
            let name = first_name.escape_ascii().to_string();
            return Err(damaged(format!("the object {name:.400} is missing chunks")));
        };
        joined.extend_from_slice(&piece);
    }
    Ok(joined)
}

/// Splits what [`content`] returned for a long key.
fn split_key(content: &[u8]) -> Option<(&str, &[u8])> {
    let (length, rest) = content.split_first_chunk()?;
    let (key, record) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    Some((std::str::from_utf8(key).ok()?, record))
}

#[cfg(test)]
mod tests;
