//! The protobuf wire format: varints and length-delimited fields.

use crate::Error;

/// A field's value before its type is applied.
#[derive(Clone, Copy)]
pub(crate) enum WireValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl<'a> WireValue<'a> {
    pub(crate) fn bytes(self) -> Result<&'a [u8], Error> {
        match self {
            WireValue::Bytes(bytes) => Ok(bytes),
            WireValue::Number(_) => Err(Error::WireType),
        }
    }

    pub(crate) fn text(self) -> Result<&'a str, Error> {
        std::str::from_utf8(self.bytes()?).map_err(|_| Error::Utf8)
    }

    /// On the wire, all integers are 64-bit two's complement, even those of 32-bit fields.
    pub(crate) fn integer(self) -> Result<i64, Error> {
        match self {
            WireValue::Number(number) => Ok(number.cast_signed()),
            WireValue::Bytes(_) => Err(Error::WireType),
        }
    }

    /// The last occurrence of a field of this message.
    pub(crate) fn field(self, wanted: u32) -> Result<Option<WireValue<'a>>, Error> {
        let (mut reader, mut found) = (FieldReader(self.bytes()?), None);
        while let Some((number, value)) = reader.next()? {
            if number == wanted {
                found = Some(value);
            }
        }
        Ok(found)
    }

    /// A string field of this message; empty when absent.
    pub(crate) fn text_field(self, number: u32) -> Result<&'a str, Error> {
        self.field(number)?.map_or(Ok(""), WireValue::text)
    }

    /// An integer field of this message; zero when absent.
    pub(crate) fn integer_field(self, number: u32) -> Result<i64, Error> {
        self.field(number)?.map_or(Ok(0), WireValue::integer)
    }
}

pub(crate) struct FieldReader<'a>(pub &'a [u8]);

impl<'a> FieldReader<'a> {
    pub(crate) fn varint(&mut self) -> Result<u64, Error> {
        let mut value = 0u64;
        for (index, byte) in self.0.iter().enumerate().take(10) {
            value |= u64::from(byte & 0x7f) << (7 * index);
            if byte & 0x80 == 0 {
                self.0 = &self.0[index + 1..];
                return Ok(value);
            }
        }
        Err(Error::Truncated)
    }

    fn take(&mut self, length: u64) -> Result<&'a [u8], Error> {
        let length = usize::try_from(length).map_err(|_| Error::Truncated)?;
        let (taken, rest) = self.0.split_at_checked(length).ok_or(Error::Truncated)?;
        self.0 = rest;
        Ok(taken)
    }

    fn fixed(&mut self, length: u64) -> Result<u64, Error> {
        let bytes = self.take(length)?.iter().rev();
        Ok(bytes.fold(0, |value, byte| value << 8 | u64::from(*byte)))
    }

    /// The next field and its number.
    pub(crate) fn next(&mut self) -> Result<Option<(u32, WireValue<'a>)>, Error> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let tag = self.varint()?;
        // The low three bits are the wire type, and the rest is the field number, which cannot be
        // 0.
        let value = match tag & 7 {
            _ if tag >> 3 == 0 => return Err(Error::WireType),
            0 => WireValue::Number(self.varint()?),
            1 => WireValue::Number(self.fixed(8)?),
            2 => {
                let length = self.varint()?;
                WireValue::Bytes(self.take(length)?)
            }
            5 => WireValue::Number(self.fixed(4)?),
            _ => return Err(Error::WireType),
        };
        Ok(Some((u32::try_from(tag >> 3).unwrap_or(u32::MAX), value)))
    }
}

#[derive(Default)]
pub(crate) struct Writer(pub Vec<u8>);

impl Writer {
    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }

    pub(crate) fn integer(&mut self, number: u32, value: i64) {
        self.varint(u64::from(number) << 3);
        self.varint(value.cast_unsigned());
    }

    pub(crate) fn double(&mut self, number: u32, value: f64) {
        self.varint(u64::from(number) << 3 | 1);
        self.0.extend(value.to_le_bytes());
    }

    /// Begins a field whose `length` bytes follow.
    pub(crate) fn header(&mut self, number: u32, length: usize) {
        self.varint(u64::from(number) << 3 | 2);
        self.varint(length as u64);
    }

    pub(crate) fn bytes(&mut self, number: u32, bytes: &[u8]) {
        self.header(number, bytes.len());
        self.0.extend_from_slice(bytes);
    }

    /// Writes a nested message. One byte is reserved for its length. If the length needs more, the
    /// message is shifted afterwards to make room.
    pub(crate) fn message<T>(&mut self, number: u32, write: impl FnOnce(&mut Self) -> T) -> T {
        self.header(number, 0);
        let start = self.0.len();
        let result = write(self);
        self.set_length(start);
        result
    }

    /// Writes the length of the message that begins at `start` into the byte before it.
    fn set_length(&mut self, start: usize) {
        let end = self.0.len();
        if end - start < 0x80 {
            self.0[start - 1] = (end - start) as u8;
            return;
        }
        // Encode the length at the end of the buffer and copy it out. Then shift the message, put
        // the length before it, and drop the one byte that is left over.
        self.varint((end - start) as u64);
        let (mut length, size) = ([0; 10], self.0.len() - end);
        length[..size].copy_from_slice(&self.0[end..]);
        self.0.copy_within(start..end, start - 1 + size);
        self.0[start - 1..][..size].copy_from_slice(&length[..size]);
        self.0.pop();
    }
}
