//! A streaming tar reader that accepts what Go's `archive/tar` accepts: V7, ustar, pax, GNU and star, with sparse files.
//!
//! Image build tools are tested against Go's reader, and the `tar` crate behaves differently. That
//! crate splits pax records at newlines, and trusts the size field of entries that have no content.
//!
//! This reader's memory use does not depend on the archive's size.

mod header;
mod pax;
mod sparse;

use std::io::{self, BufRead, Read};

use header::{BLOCK, Block, MAX_METADATA_BYTES, invalid};
pub(crate) use header::{Extent, Header, Kind};
use pax::Records;

/// Iterates over the entries of a tar. Its `Read` implementation returns the current entry's stored
/// bytes.
pub(crate) struct Reader<R> {
    input: R,
    /// The bytes of the current entry's content that have not been read yet.
    unread: u64,
    /// The bytes after the current entry's content that fill up its last block.
    padding: u64,
}

impl<R: BufRead> Reader<R> {
    pub fn new(input: R) -> Self {
        Self {
            input,
            unread: 0,
            padding: 0,
        }
    }

    /// Skips the rest of the current entry, and reads the next header. The end marker and the last
    /// entry's padding may be missing.
    ///
    /// A header block has room for only a short name and few attributes. Anything more is in
    /// pseudo-entries before the real entry. The loop collects those, and applies them to the
    /// real entry's header:
    ///
    /// ```text
    /// header, type x   content "25 path=a/very/long/name\n"
    /// header, type 0   content of the file
    /// ```
    pub fn next_header(&mut self) -> io::Result<Option<Header>> {
        let mut records = Records::default();
        let mut long_name = Vec::new();
        let mut long_link = Vec::new();
        loop {
            let Some(block) = self.next_block()? else {
                return Ok(None);
            };
            let mut header = block.parse()?;
            self.begin_content(header.size);
            match block.type_flag() {
                // A pax header, with attributes of the next entry.
                b'x' => records = Records::parse(&self.read_extended_header()?)?,
                // A global pax header, which is ignored.
                b'g' => {}
                // GNU's long name and long link target, for the next entry.
                b'L' => long_name = header::text(&self.read_extended_header()?).to_vec(),
                b'K' => long_link = header::text(&self.read_extended_header()?).to_vec(),
                // The real entry.
                flag => {
                    records.apply(&mut header)?;
                    if !long_name.is_empty() {
                        header.name = long_name;
                    }
                    if !long_link.is_empty() {
                        header.link = long_link;
                    }
                    // V7 has no type for directories.
                    if flag == 0 && header.name.ends_with(b"/") {
                        header.kind = Kind::Directory;
                    }
                    // A directory, link or device has no content, whatever its size field says.
                    if !matches!(header.kind, Kind::File | Kind::Other(_)) {
                        header.size = 0;
                    }
                    // The size may have changed above.
                    self.begin_content(header.size);
                    // `S` is a sparse file in GNU's format. In the pax format, the records say
                    // whether a file is sparse.
                    let sparse_map = match flag {
                        b'S' => Some(sparse::gnu_map(&block, &mut self.input)?),
                        _ => sparse::pax_map(&records, self)?,
                    };
                    if let Some(sparse_map) = sparse_map {
                        sparse_map.apply(self.unread, &mut header)?;
                    }
                    return Ok(Some(header));
                }
            }
        }
    }

    /// Notes that `size` bytes of content follow, padded to a whole block.
    fn begin_content(&mut self, size: u64) {
        self.unread = size;
        let block = BLOCK as u64;
        self.padding = (block - size % block) % block;
    }

    /// Skips the current entry's remaining content and its padding, and reads the next block.
    /// Returns `None` at the end of the input, or at a block of zeros, which is the end marker.
    fn next_block(&mut self) -> io::Result<Option<Block>> {
        while self.unread > 0 {
            let skipped = self.fill_buf()?.len();
            self.consume(skipped);
        }
        let padding = std::mem::take(&mut self.padding);
        self.input
            .read_exact(&mut [0; BLOCK][..padding as usize])
            .or_else(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => Ok(()),
                _ => Err(error),
            })?;
        if self.input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let mut block = Block([0; BLOCK]);
        self.input.read_exact(&mut block.0)?;
        Ok(Some(block).filter(|block| block.0 != [0; BLOCK]))
    }

    fn read_extended_header(&mut self) -> io::Result<Vec<u8>> {
        if self.unread > MAX_METADATA_BYTES {
            return Err(invalid("an extended header is longer than 1 MiB"));
        }
        let mut bytes = Vec::new();
        self.read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

impl<R: BufRead> BufRead for Reader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.unread == 0 {
            return Ok(&[]);
        }
        let available = self.input.fill_buf()?;
        if available.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(&available[..self.unread.min(available.len() as u64) as usize])
    }

    fn consume(&mut self, amount: usize) {
        self.unread -= amount as u64;
        self.input.consume(amount);
    }
}

impl<R: BufRead> Read for Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(buffer)?;
        self.consume(read);
        Ok(read)
    }
}

/// The number of entries in an uncompressed tar archive. Reads every header and creates nothing.
pub fn count_entries(archive: &[u8]) -> io::Result<usize> {
    let mut reader = Reader::new(archive);
    let mut count = 0;
    while reader.next_header()?.is_some() {
        count += 1;
    }
    Ok(count)
}

#[cfg(test)]
mod tests;
