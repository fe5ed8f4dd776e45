//! Reads the map of a sparse file in a tar, which lists the *extents* (byte ranges) that are not
//! holes. It supports GNU tar's own format, and versions 0.0, 0.1 and 1.0 of GNU tar's sparse
//! format for pax archives. bsdtar writes the pax format too.
//!
//! For a file whose only data is 2 bytes at offset 7, the pax formats store this map:
//!
//! ```text
//! 0.0   the records GNU.sparse.offset=7 and GNU.sparse.numbytes=2
//! 0.1   the record GNU.sparse.map=7,2
//! 1.0   "1\n7\n2\n" (one extent, its offset, its length) before the file's content
//! ```

use std::io::{self, Read};

use super::header::{self, BLOCK, Block, Extent, Header, MAX_METADATA_BYTES, invalid};
use super::pax::{Records, decimal};

pub(super) struct Map {
    /// The file's real name, if the header has a placeholder.
    name: Option<Vec<u8>>,
    /// The file's size, including its holes.
    size: u64,
    /// Alternating offsets and lengths.
    numbers: Vec<u64>,
}

impl Map {
    /// Validates the map and applies it to `header`. `stored` is the number of content bytes that
    /// follow in the archive.
    pub fn apply(self, stored: u64, header: &mut Header) -> io::Result<()> {
        let inconsistent = || invalid("a sparse map does not fit its file");
        let mut extents = Vec::new();
        let mut end = 0;
        for pair in self.numbers.chunks(2) {
            let &[offset, length] = pair else {
                return Err(inconsistent());
            };
            let overlaps_previous = offset < end;
            end = offset.checked_add(length).ok_or_else(inconsistent)?;
            if overlaps_previous || end > self.size {
                return Err(inconsistent());
            }
            extents.push(Extent { offset, length });
        }
        if extents.iter().map(|extent| extent.length).sum::<u64>() != stored {
            return Err(inconsistent());
        }
        if let Some(name) = self.name {
            header.name = name;
        }
        header.size = self.size;
        header.extents = Some(extents);
        Ok(())
    }
}

/// Reads a map in GNU's own format. The header has room for four extents. Further extents are in
/// blocks after the header, which do not count toward the entry's size.
pub(super) fn gnu_map(block: &Block, archive: &mut impl Read) -> io::Result<Map> {
    let mut numbers = Vec::new();
    // A table is a list of 24-byte extents (a 12-byte offset and a 12-byte length), and then a flag
    // that says whether another table follows. The first table is bytes 386 to 482 of the header,
    // and the file's size follows it. Each further table is a whole block.
    let mut table = block.0[386..483].to_vec();
    for _ in 0..MAX_METADATA_BYTES / BLOCK as u64 {
        let (extents, _) = table.as_chunks::<24>();
        // An unused slot starts with NUL.
        for extent in extents.iter().take_while(|extent| extent[0] != 0) {
            numbers.extend([header::size(&extent[..12])?, header::size(&extent[12..])?]);
        }
        let is_last_table = table[extents.len() * 24] == 0;
        if is_last_table {
            let size = header::size(&block.0[483..495])?;
            return Ok(Map {
                name: None,
                size,
                numbers,
            });
        }
        table.resize(BLOCK, 0);
        archive.read_exact(&mut table)?;
    }
    Err(too_long())
}

/// Reads a map in the pax format, or returns `None` if the file is not sparse.
pub(super) fn pax_map(records: &Records, content: &mut impl Read) -> io::Result<Option<Map>> {
    let Some(size) = records
        .get("GNU.sparse.size")
        .or(records.get("GNU.sparse.realsize"))
    else {
        return Ok(None);
    };
    let numbers = if records.get("GNU.sparse.major") == Some(b"1") {
        leading_map(content)?
    } else if let Some(list) = records.get("GNU.sparse.map") {
        list.split(|byte| *byte == b',')
            .map(decimal)
            .collect::<io::Result<_>>()?
    } else {
        let pairs = records
            .iter()
            .filter(|(key, _)| matches!(*key, b"GNU.sparse.offset" | b"GNU.sparse.numbytes"));
        pairs
            .map(|(_, value)| decimal(value))
            .collect::<io::Result<_>>()?
    };
    let name = records.get("GNU.sparse.name").map(<[u8]>::to_vec);
    Ok(Some(Map {
        name,
        size: decimal(size)?,
        numbers,
    }))
}

/// Reads a map of version 1.0, which precedes the content: decimal lines padded to whole blocks.
/// The first line is the number of extents.
fn leading_map(content: &mut impl Read) -> io::Result<Vec<u64>> {
    let mut numbers: Vec<u64> = Vec::new();
    let mut line = Vec::new();
    for _ in 0..MAX_METADATA_BYTES / BLOCK as u64 {
        let mut block = [0; BLOCK];
        content.read_exact(&mut block)?;
        for byte in block {
            if byte != b'\n' {
                line.push(byte);
                continue;
            }
            numbers.push(decimal(&line)?);
            line.clear();
            let extent_count = numbers[0];
            let is_complete = extent_count.saturating_mul(2) == numbers.len() as u64 - 1;
            if is_complete {
                return Ok(numbers.split_off(1));
            }
        }
    }
    Err(too_long())
}

fn too_long() -> io::Error {
    invalid("a sparse map is longer than 1 MiB")
}
