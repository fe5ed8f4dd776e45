//! Writes the content of a regular file from a layer's tar. Long runs of zeros become holes, so
//! they cost neither disk space nor write time.

use std::fs::File;
use std::io::{self, BufRead};
use std::os::unix::fs::FileExt;

use crate::formats::tarball::{Extent, Header};

/// A block of zeros to compare with. Its length is the shortest run of zeros that becomes a hole.
static ZEROS: [u8; 32 << 10] = [0; 32 << 10];
/// A file of at least this size starts being written to disk at once. Its write-back then overlaps
/// with unpacking, instead of delaying the final sync.
const MIN_WRITE_BACK_BYTES: u64 = 256 << 10;

pub(super) fn write(content: &mut impl BufRead, header: &Header, file: &File) -> io::Result<()> {
    let whole_file = [Extent {
        offset: 0,
        length: header.size,
    }];
    let mut written_to = 0;
    // Only a sparse file has `extents`, which are the ranges that the tar stores.
    for extent in header.extents.as_deref().unwrap_or(&whole_file) {
        let mut offset = extent.offset;
        let end = extent.offset + extent.length;
        while offset < end {
            let available = content.fill_buf()?;
            let chunk = &available[..(end - offset).min(available.len() as u64) as usize];
            if chunk.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if !is_hole(chunk) {
                file.write_all_at(chunk, offset)?;
                written_to = offset + chunk.len() as u64;
            }
            let length = chunk.len();
            offset += length as u64;
            content.consume(length);
        }
    }
    if written_to < header.size {
        file.set_len(header.size)?;
    }
    if written_to >= MIN_WRITE_BACK_BYTES {
        // This queues the dirty pages for writing, and they stay cached. It is only a hint, so
        // errors are ignored.
        let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
    }
    Ok(())
}

fn is_hole(chunk: &[u8]) -> bool {
    chunk.len() >= ZEROS.len()
        && chunk
            .chunks(ZEROS.len())
            .all(|part| *part == ZEROS[..part.len()])
}
