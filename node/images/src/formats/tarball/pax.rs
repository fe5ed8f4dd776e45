//! Pax extended headers: records `LENGTH KEY=VALUE\n`, delimited by their length. A value may hold any byte.

use std::io;
use std::str::FromStr;

use super::header::{Header, invalid};

#[derive(Default)]
pub(super) struct Records(Vec<(Vec<u8>, Vec<u8>)>);

impl Records {
    pub fn parse(mut bytes: &[u8]) -> io::Result<Self> {
        let malformed = || invalid("a pax record is malformed");
        let mut records = Vec::new();
        while !bytes.is_empty() {
            let (digits, _) = split_once(bytes, b' ').ok_or_else(malformed)?;
            let (record, rest) = bytes
                .split_at_checked(decimal(digits)?)
                .ok_or_else(malformed)?;
            let pair = record
                .get(digits.len() + 1..)
                .and_then(|pair| pair.strip_suffix(b"\n"));
            let (key, value) = pair
                .and_then(|pair| split_once(pair, b'='))
                .ok_or_else(malformed)?;
            records.push((key.to_vec(), value.to_vec()));
            bytes = rest;
        }
        Ok(Self(records))
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], &[u8])> {
        self.0
            .iter()
            .map(|(key, value)| (key.as_slice(), value.as_slice()))
    }

    /// Returns the value of the last record with this key, unless it is empty.
    pub fn get(&self, key: &str) -> Option<&[u8]> {
        let (_, value) = self.iter().rfind(|(other, _)| *other == key.as_bytes())?;
        Some(value).filter(|value| !value.is_empty())
    }

    pub fn apply(&self, header: &mut Header) -> io::Result<()> {
        for (key, value) in self.iter() {
            if let Some(name) = key.strip_prefix(b"SCHILY.xattr.") {
                header.xattrs.push((name.to_vec(), value.to_vec()));
            }
            match key {
                _ if value.is_empty() => {}
                b"path" => header.name = value.to_vec(),
                b"linkpath" => header.link = value.to_vec(),
                b"uid" => header.uid = decimal(value)?,
                b"gid" => header.gid = decimal(value)?,
                b"size" => header.size = decimal(value)?,
                b"mtime" => header.mtime = time(value)?,
                _ => {}
            }
        }
        Ok(())
    }
}

fn split_once(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = bytes.iter().position(|byte| *byte == separator)?;
    Some((&bytes[..at], &bytes[at + 1..]))
}

pub(super) fn decimal<T: FromStr>(digits: &[u8]) -> io::Result<T> {
    let number = std::str::from_utf8(digits)
        .ok()
        .and_then(|text| text.parse().ok());
    number.ok_or_else(|| invalid("a pax number is not decimal"))
}

/// Parses a time such as `12.5` into seconds and nanoseconds.
fn time(value: &[u8]) -> io::Result<(i64, u32)> {
    let (seconds, fraction) = split_once(value, b'.').unwrap_or((value, b""));
    let nanoseconds: Vec<u8> = fraction
        .iter()
        .chain(b"000000000")
        .copied()
        .take(9)
        .collect();
    Ok((decimal(seconds)?, decimal(&nanoseconds)?))
}
