//! Lays out objects as the rows of a state tree, and reads them back (ADR 93).
//!
//! An object's first row is `k` and its key, with `FF` after each NUL. The row of a further piece is that row, a NUL and the piece's
//! number. UTF-8 has no `FF` and no number begins with it, so two objects never share a row, and rows sort as their keys do.
//!
//! Releases up to 0.5.0 did not escape NUL, so their first rows can look like pieces, or sort between another object's pieces.
//! The reader therefore finds pieces by the count in the first row, and never by their names or their order.

use std::collections::HashSet;
use std::io;

use caravel_api::Key;
use sled::{Batch, IVec};

use super::failed;
use super::pieces::{damaged, first, pieces, split_header};
use super::tree::Tree;

/// Every row of an object begins with this, and sorts after the applied record.
const PREFIX: u8 = b'k';
const ESCAPE: u8 = 0xff;

/// An object as it was read from a tree.
pub struct Object {
    pub key: Key,
    pub record: Vec<u8>,
    pub pieces: u32,
    row: IVec,
}

impl Object {
    /// Returns the batch that moves the object to its escaped rows, unless it is stored there already.
    pub fn migration(&self) -> Option<Batch> {
        let escaped = first_row(&self.key);
        if self.row == escaped {
            return None;
        }
        let mut batch = Batch::default();
        batch.remove(&self.row);
        for at in 1..self.pieces {
            batch.remove(piece_row(&self.row, at));
        }
        insert(&mut batch, &escaped, &self.record);
        Some(batch)
    }
}

pub fn first_row(key: &str) -> Vec<u8> {
    let mut row = Vec::with_capacity(1 + key.len());
    row.push(PREFIX);
    for byte in key.bytes() {
        row.push(byte);
        if byte == 0 {
            row.push(ESCAPE);
        }
    }
    row
}

pub fn piece_row(first_row: &[u8], at: u32) -> Vec<u8> {
    [first_row, &[0], &at.to_be_bytes()].concat()
}

/// Adds every piece of `record` to the batch.
pub fn insert(batch: &mut Batch, first_row: &[u8], record: &[u8]) {
    let pieces = pieces(record);
    batch.insert(first_row, first(pieces.len() as u32, record));
    for (at, piece) in (0..).zip(pieces).skip(1) {
        batch.insert(piece_row(first_row, at), piece);
    }
}

/// Reads the objects in key order. A scan can start `after` a key only in a tree whose objects need no migration.
pub fn scan(tree: &Tree, after: Option<&Key>) -> impl Iterator<Item = io::Result<Object>> {
    let first_key = after.map(|key| format!("{key}\0")).unwrap_or_default();
    let mut joined: HashSet<Vec<u8>> = HashSet::new();
    let rows = tree.scan(first_row(&first_key)..);
    rows.filter_map(move |row| match row {
        Ok((row, _)) if joined.remove(&row[..]) => None,
        Ok((row, value)) => Some(read(tree, row, &value, &mut joined)),
        Err(error) => Some(Err(failed(error))),
    })
}

/// Reads the object that begins at `row`, and adds the rows of its further pieces to `joined`.
fn read(tree: &Tree, row: IVec, value: &[u8], joined: &mut HashSet<Vec<u8>>) -> io::Result<Object> {
    let mut key = row[1..].to_vec();
    key.retain(|byte| *byte != ESCAPE);
    let key = std::str::from_utf8(&key).map_err(|_| damaged("a key is not text".into()))?;
    let (pieces, first_piece) = split_header(value)?;
    let mut record = first_piece.to_vec();
    for at in 1..pieces {
        let further = piece_row(&row, at);
        let Some(piece) = tree.get(&further)? else {
            return Err(damaged(format!("the object {key:?} is missing chunks")));
        };
        record.extend_from_slice(&piece);
        joined.insert(further);
    }
    Ok(Object {
        key: Key::from(key),
        record,
        pieces,
        row,
    })
}

#[cfg(test)]
mod tests;
