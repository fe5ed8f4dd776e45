//! The protobuf wire format: varints and length-delimited fields.
//!
//! A varint has seven bits in each byte, lowest first, and the top bit says that another byte
//! follows. A field starts with a varint tag, `number << 3 | wire type`.

use crate::Error;

// The wire types.
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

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
        let (number, wire_type) = (tag >> 3, tag & 0b111);
        // No field has the number 0.
        if number == 0 {
            return Err(Error::WireType);
        }
        let value = match wire_type {
            VARINT => WireValue::Number(self.varint()?),
            FIXED_64 => WireValue::Number(self.fixed(8)?),
            LENGTH_DELIMITED => {
                let length = self.varint()?;
                WireValue::Bytes(self.take(length)?)
            }
            FIXED_32 => WireValue::Number(self.fixed(4)?),
            _ => return Err(Error::WireType),
        };
        Ok(Some((u32::try_from(number).unwrap_or(u32::MAX), value)))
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
        self.varint(u64::from(number) << 3 | FIXED_64);
        self.0.extend(value.to_le_bytes());
    }

    /// Begins a field whose `length` bytes follow.
    pub(crate) fn header(&mut self, number: u32, length: usize) {
        self.varint(u64::from(number) << 3 | LENGTH_DELIMITED);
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
        // The length needs `size` bytes, of which one is reserved. With a two-byte length LL:
        //
        //   0 message LL    encode the length at the end, and copy it out
        //   LL message L    shift the message by `size - 1`, and write the length before it
        //   LL message      drop the one byte that is left over
        self.varint((end - start) as u64);
        let (mut length, size) = ([0; 10], self.0.len() - end);
        length[..size].copy_from_slice(&self.0[end..]);
        self.0.copy_within(start..end, start - 1 + size);
        self.0[start - 1..][..size].copy_from_slice(&length[..size]);
        self.0.pop();
    }
}
