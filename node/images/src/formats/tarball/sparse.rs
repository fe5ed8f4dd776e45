//! Reads the map of a sparse file in a tar, which lists the *extents* (byte ranges) that are not
//! holes. It supports GNU tar's own format, and versions 0.0, 0.1 and 1.0 of GNU tar's sparse
//! format for pax archives. bsdtar writes the pax format too.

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
            let next_end = offset
                .checked_add(length)
                .filter(|next| offset >= end && *next <= self.size);
            end = next_end.ok_or_else(inconsistent)?;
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
    // Bytes 386 to 482 of the header are four extents and a flag, and the file's size follows them.
    let mut table = block.0[386..483].to_vec();
    for _ in 0..MAX_METADATA_BYTES / BLOCK as u64 {
        for extent in table
            .as_chunks::<24>()
            .0
            .iter()
            .take_while(|extent| extent[0] != 0)
        {
            numbers.extend([header::size(&extent[..12])?, header::size(&extent[12..])?]);
        }
        // Each extent has 24 bytes. The byte after the last one says whether another block follows.
        if table[table.len() / 24 * 24] == 0 {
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

/// Reads a map in the pax format, or returns `None` if the file is not sparse. Version 1.0 has the
/// map before the content, 0.1 has it in one record, and 0.0 has two records for each extent.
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
            if numbers[0].saturating_mul(2) == numbers.len() as u64 - 1 {
                return Ok(numbers.split_off(1));
            }
        }
    }
    Err(too_long())
}

fn too_long() -> io::Error {
    invalid("a sparse map is longer than 1 MiB")
}
