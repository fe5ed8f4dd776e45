//! Reproduces a layer's tar stream, byte for byte, from its unpacked files and a *record* of
//! everything else. A node can thus send a layer to other nodes without keeping its archive. See
//! docs/adr/065-*.
//!
//! The idea is that of github.com/vbatts/tar-split. A record is a zstd stream of `MAGIC` followed
//! by segments of two types. Numbers are big-endian.
//!
//! ```text
//! 'L' length:u32 bytes            literal bytes of the tar, such as headers and padding
//! 'F' length:u32 path size:u64    the content of this unpacked file
//! ```

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags};

use crate::unpack::layer::Event;

const MAGIC: &[u8; 20] = b"caravel tar-split 1\n";
const LITERAL: u8 = b'L';
const FILE: u8 = b'F';
/// How many literal bytes are buffered for one segment.
const LITERAL_BUFFER: usize = 64 << 10;
/// The longest literal or path that is accepted when a record is read.
const MAX_SEGMENT_BYTES: u32 = 1 << 20;
const ZSTD_LEVEL: i32 = 3;

/// A reader of the tar bytes that one segment stands for.
type Segment = io::Take<Box<dyn Read + Send>>;

/// Writes a record.
pub(crate) struct Splitter {
    /// The record's encoder, or the first write error. The error is reported only by `finish`,
    /// because a failed record must not stop the unpacking.
    output: io::Result<zstd::Encoder<'static, File>>,
    /// The literal bytes that are not yet written as a segment.
    literal: Vec<u8>,
    /// The remaining bytes of the current file's content, which are not recorded.
    content_left: u64,
    has_lost_content: bool,
}

impl Splitter {
    pub fn create(path: &Path) -> Self {
        let create = || {
            let mut output = zstd::Encoder::new(File::create(path)?, ZSTD_LEVEL)?;
            output.write_all(MAGIC)?;
            Ok(output)
        };
        Self {
            output: create(),
            literal: Vec::new(),
            content_left: 0,
            has_lost_content: false,
        }
    }

    /// Handles an event of the unpacker: a file's content begins, or an entry has replaced an
    /// earlier one.
    pub fn observe(&mut self, event: Event<'_>) {
        match event {
            Event::Content { path, size } => {
                self.flush_literal();
                self.write_segment(FILE, path.as_os_str().as_bytes(), &size.to_be_bytes());
                self.content_left = size;
            }
            Event::Replaced => self.has_lost_content = true,
        }
    }

    /// Whether a file that the record names may have been replaced by a later entry, which makes
    /// the record useless.
    pub fn has_lost_content(&self) -> bool {
        self.has_lost_content
    }

    pub fn finish(mut self) -> io::Result<()> {
        self.flush_literal();
        self.output?.finish()?.sync_data()
    }

    /// Records the next bytes of the tar stream, except for those that are a file's content.
    fn consume_tar(&mut self, bytes: &[u8]) {
        let skipped = self.content_left.min(bytes.len() as u64);
        self.content_left -= skipped;
        for part in bytes[skipped as usize..].chunks(LITERAL_BUFFER) {
            self.literal.extend_from_slice(part);
            if self.literal.len() >= LITERAL_BUFFER {
                self.flush_literal();
            }
        }
    }

    fn flush_literal(&mut self) {
        let literal = std::mem::take(&mut self.literal);
        if !literal.is_empty() {
            self.write_segment(LITERAL, &literal, &[]);
        }
    }

    /// Writes `kind`, the length of `bytes`, `bytes`, and `file_size` (empty for a literal).
    fn write_segment(&mut self, kind: u8, bytes: &[u8], file_size: &[u8]) {
        let Ok(output) = &mut self.output else {
            return;
        };
        let length = (bytes.len() as u32).to_be_bytes();
        let parts: [&[u8]; 4] = [&[kind], &length, bytes, file_size];
        if let Err(error) = parts.iter().try_for_each(|part| output.write_all(part)) {
            self.output = Err(error);
        }
    }
}

/// A reader that passes the bytes that are consumed to a [`Splitter`].
pub(crate) struct Tee<'a, R> {
    pub input: R,
    pub splitter: &'a RefCell<Splitter>,
}

impl<R: BufRead> BufRead for Tee<'_, R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.input.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        // The bytes are still in the buffer, so this `fill_buf` does no I/O.
        if amount > 0
            && let Ok(buffered) = self.input.fill_buf()
        {
            self.splitter.borrow_mut().consume_tar(&buffered[..amount]);
        }
        self.input.consume(amount);
    }
}

impl<R: BufRead> Read for Tee<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        self.splitter.borrow_mut().consume_tar(&buffer[..read]);
        Ok(read)
    }
}

/// A reader that rebuilds the tar stream from a record and the unpacked layer. The caller checks
/// the stream's digest.
pub(crate) struct Assembler {
    record: zstd::Decoder<'static, BufReader<File>>,
    /// The directory of the unpacked layer.
    root: File,
    /// The unread part of the current segment.
    segment: Segment,
}

impl Assembler {
    pub fn open(record_path: &Path, root: &Path) -> io::Result<Self> {
        let mut record = zstd::Decoder::new(File::open(record_path)?)?;
        if read_array(&mut record)? != *MAGIC {
            return Err(invalid());
        }
        let nothing: Box<dyn Read + Send> = Box::new(io::empty());
        Ok(Self {
            record,
            root: File::open(root)?,
            segment: nothing.take(0),
        })
    }

    fn next_segment(&mut self) -> io::Result<Option<Segment>> {
        let mut kind = [0];
        if self.record.read(&mut kind)? == 0 {
            return Ok(None);
        }
        let length = u32::from_be_bytes(read_array(&mut self.record)?);
        if length > MAX_SEGMENT_BYTES {
            return Err(invalid());
        }
        let mut bytes = vec![0; length as usize];
        self.record.read_exact(&mut bytes)?;
        let (content, size): (Box<dyn Read + Send>, u64) = match kind {
            [LITERAL] => (Box::new(io::Cursor::new(bytes)), length.into()),
            [FILE] => {
                let size = u64::from_be_bytes(read_array(&mut self.record)?);
                (Box::new(self.file(OsStr::from_bytes(&bytes))?), size)
            }
            _ => return Err(invalid()),
        };
        Ok(Some(content.take(size)))
    }

    /// Opens a file of the layer with `O_NOATIME`, so that sending a layer writes nothing to disk.
    fn file(&self, path: &OsStr) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOATIME;
        let no_escape = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        Ok(rustix::fs::openat2(&self.root, path, flags, Mode::empty(), no_escape)?.into())
    }
}

impl Read for Assembler {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.segment.limit() == 0 {
            match self.next_segment()? {
                Some(segment) => self.segment = segment,
                None => return Ok(0),
            }
        }
        match self.segment.read(buffer)? {
            // The unpacked file is shorter than the record says.
            0 if !buffer.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
            read => Ok(read),
        }
    }
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "invalid tar-split record")
}
