//! The 512-byte header of a tar entry. Its fields are at these byte offsets:
//!
//! ```text
//!   0 name    124 size       157 link target     345 name prefix
//! 100 mode    136 mtime      257 magic
//! 108 uid     148 checksum   329 device major
//! 116 gid     156 type       337 device minor
//! ```
//!
//! The magic identifies the format, ustar or GNU. The oldest format, V7, ends before the magic.
//! In place of the name prefix, GNU has the access time at 345 and the change time at 357.

use std::io;
use std::ops::Range;

pub(super) const BLOCK: usize = 512;
/// The size limit for a pax header, a GNU long name or a sparse map.
pub(super) const MAX_METADATA_BYTES: u64 = 1 << 20;
const CHECKSUM: Range<usize> = 148..156;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    File,
    HardLink,
    Symlink,
    CharDevice,
    BlockDevice,
    Directory,
    Fifo,
    Other(u8),
}

/// A range of a sparse file whose bytes are stored in the archive, as opposed to a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub offset: u64,
    pub length: u64,
}

/// An entry, with its extended headers applied.
#[derive(Clone, Debug)]
pub(crate) struct Header {
    pub kind: Kind,
    pub name: Vec<u8>,
    pub link: Vec<u8>,
    pub mode: u32,
    pub uid: i64,
    pub gid: i64,
    /// The file's size, including holes.
    pub size: u64,
    /// The modification time, in seconds and nanoseconds.
    pub mtime: (i64, u32),
    /// Major and minor number.
    pub device: (i64, i64),
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The stored ranges of a sparse file, sorted and within `size`.
    pub extents: Option<Vec<Extent>>,
}

pub(super) struct Block(pub [u8; BLOCK]);

impl Block {
    pub fn type_flag(&self) -> u8 {
        self.0[156]
    }

    pub fn parse(&self) -> io::Result<Header> {
        self.verify_checksum()?;
        let bytes = &self.0;
        let is_ustar = &bytes[257..263] == b"ustar\0";
        let is_gnu = &bytes[257..265] == b"ustar  \0";
        // The star format ends its header with `tar\0`, and has a shorter name prefix.
        let prefix = if is_ustar && &bytes[508..] == b"tar\0" {
            text(&bytes[345..476])
        } else if is_ustar || (is_gnu && self.has_prefix_in_place_of_times()) {
            text(&bytes[345..500])
        } else {
            b""
        };
        // A long path is split in two: the prefix `usr/lib` and the name `a` mean `usr/lib/a`.
        let name = match prefix {
            [] => text(&bytes[..100]).to_vec(),
            _ => [prefix, b"/", text(&bytes[..100])].concat(),
        };
        let device = if is_ustar || is_gnu {
            (number(&bytes[329..337])?, number(&bytes[337..345])?)
        } else {
            (0, 0)
        };
        Ok(Header {
            kind: match self.type_flag() {
                // `7` is a contiguous file, and `S` is a sparse file.
                0 | b'0' | b'7' | b'S' => Kind::File,
                b'1' => Kind::HardLink,
                b'2' => Kind::Symlink,
                b'3' => Kind::CharDevice,
                b'4' => Kind::BlockDevice,
                b'5' => Kind::Directory,
                b'6' => Kind::Fifo,
                other => Kind::Other(other),
            },
            name,
            link: text(&bytes[157..257]).to_vec(),
            mode: (number(&bytes[100..108])? & 0o7777) as u32,
            uid: number(&bytes[108..116])?,
            gid: number(&bytes[116..124])?,
            size: size(&bytes[124..136])?,
            mtime: (number(&bytes[136..148])?, 0),
            device,
            xattrs: Vec::new(),
            extents: None,
        })
    }

    /// Whether a GNU header has a ustar name prefix in place of its access and change times. Go
    /// before 1.8 wrote such headers.
    fn has_prefix_in_place_of_times(&self) -> bool {
        let is_time = |field: &[u8]| field[0] == 0 || number(field).is_ok();
        let has_times = is_time(&self.0[345..357]) && is_time(&self.0[357..369]);
        !has_times && text(&self.0[345..500]).is_ascii()
    }

    /// Accepts a sum of unsigned bytes, or of signed bytes as old Sun tars wrote it.
    fn verify_checksum(&self) -> io::Result<()> {
        let mut block = self.0;
        block[CHECKSUM].fill(b' ');
        let stated = number(&self.0[CHECKSUM])?;
        let sum = |value: fn(u8) -> i64| block.iter().map(|byte| value(*byte)).sum::<i64>();
        if stated == sum(i64::from) || stated == sum(|byte| i64::from(byte as i8)) {
            return Ok(());
        }
        Err(invalid("wrong checksum"))
    }
}

/// Returns the field up to its first NUL.
pub(super) fn text(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Parses a numeric field: octal padded with spaces or NULs, or base 256 if the first bit is set.
fn number(field: &[u8]) -> io::Result<i64> {
    if field[0] & 0x80 != 0 {
        // Drop the marker bit, and extend the sign of the remaining seven bits.
        let first = i128::from((field[0] << 1) as i8 >> 1);
        let value = field[1..]
            .iter()
            .fold(first, |value, byte| value << 8 | i128::from(*byte));
        return i64::try_from(value).map_err(|_| invalid("a number is out of range"));
    }
    let start = field.iter().position(|byte| !matches!(byte, 0 | b' '));
    let digits = text(&field[start.unwrap_or(field.len())..]).trim_ascii_end();
    digits.iter().try_fold(0, |value, digit| match digit {
        b'0'..=b'7' => Ok(value * 8 + i64::from(digit - b'0')),
        _ => Err(invalid("a number is not octal")),
    })
}

pub(super) fn size(field: &[u8]) -> io::Result<u64> {
    u64::try_from(number(field)?).map_err(|_| invalid("a size is negative"))
}

pub(super) fn invalid(why: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("invalid tar header: {why}"),
    )
}
