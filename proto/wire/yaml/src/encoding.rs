//! Decodes bytes as UTF-8, or as UTF-16 with a byte order mark, which Windows editors and
//! PowerShell's `>` write.

use std::borrow::Cow;
use std::io;
use std::path::Path;

use crate::error::Error;

/// The text of `bytes`, without its byte order marks.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, Error> {
    let text = decode_start(bytes)?;
    // Files that were joined with `cat` keep their marks, each at the start of a line.
    if text.contains("\n\u{feff}") {
        return Ok(text.replace("\n\u{feff}", "\n").into());
    }
    Ok(text)
}

fn decode_start(bytes: &[u8]) -> Result<Cow<'_, str>, Error> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => match std::str::from_utf8(rest) {
            Ok(text) => Ok(Cow::Borrowed(text)),
            Err(error) => {
                let line = rest[..error.valid_up_to()].split(|byte| *byte == b'\n');
                let line = line.count();
                Err(Error::new(format_args!("line {line} is not valid UTF-8")))
            }
        },
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'static, str>, Error> {
    let (pairs, odd) = bytes.as_chunks::<2>();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    let text = text.ok().filter(|_| odd.is_empty());
    text.map(Cow::Owned)
        .ok_or_else(|| Error::new("not valid UTF-16"))
}

/// As `fs::read_to_string`, for every encoding that [`decode`] knows.
pub fn read_file(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&std::fs::read(path)?)
        .map(Cow::into_owned)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
