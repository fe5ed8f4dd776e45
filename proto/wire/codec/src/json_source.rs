//! Reads JSON as a [`Source`], a stream of tokens from which objects are decoded. The common cases
//! are parsed here. Escapes, long strings, unusual numbers and the wording of syntax errors are
//! left to serde_json.

use std::borrow::Cow;

use serde::de::{Deserialize, Error as _, IgnoredAny};
use serde_json::{Error, Number, Result};

use crate::source::{Peeked, Source, Token};

mod syntax;
#[cfg(test)]
mod tests;

/// The nesting limit, the same as serde_json's.
const MAX_DEPTH: usize = 127;
/// Strings longer than this are left to serde_json, which scans them faster.
const MAX_SHORT_STRING_BYTES: usize = 96;
/// A number with at most this many digits cannot overflow.
const MAX_SHORT_NUMBER_DIGITS: usize = 18;

#[derive(Default)]
pub struct JsonSource<'a> {
    json: &'a [u8],
    /// `json` as text. It is empty if `json` is not UTF-8.
    text: &'a str,
    offset: usize,
    depth: usize,
    /// Whether an object or a list was just opened, so that no comma is expected.
    is_first: bool,
    /// Whether decoding stopped at a syntax error, which `locate` then lets serde_json describe.
    is_malformed: bool,
}

impl<'a> JsonSource<'a> {
    pub fn new(json: &'a [u8]) -> Self {
        Self {
            json,
            text: str::from_utf8(json).unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Whether the reader is inside an object or a list.
    pub fn is_nested(&self) -> bool {
        self.depth > 0
    }

    /// Adds the line and the column to the error that stopped decoding.
    pub(crate) fn locate(&self, error: Error) -> Error {
        if self.is_malformed {
            // Parse the whole document with serde_json, to get its message and position.
            return syntax::check(self.json).err().unwrap_or(error);
        }
        // An error without a position has the line 0.
        if error.line() > 0 {
            return error;
        }
        // Any other error, such as a wrong type, gets the position at which reading stopped.
        let mut lines_backwards = self.json[..self.offset].rsplit(|byte| *byte == b'\n');
        let column = lines_backwards.next().map_or(0, <[u8]>::len);
        let earlier_lines = lines_backwards.count();
        // `Error::custom` parses a trailing "at line L column C" and stores it as the error's
        // position.
        Error::custom(format_args!(
            "{error} at line {} column {column}",
            earlier_lines + 1
        ))
    }

    #[cold]
    fn malformed(&mut self) -> Error {
        self.is_malformed = true;
        Error::custom("malformed JSON")
    }

    /// Skips white space, and returns the remaining input.
    fn rest(&mut self) -> &'a [u8] {
        let rest = trim(&self.json[self.offset..]);
        self.offset = self.json.len() - rest.len();
        rest
    }

    /// Consumes `byte` if it is next, and returns whether it was.
    fn eat(&mut self, byte: u8) -> bool {
        let is_next = matches!(self.rest(), [next, ..] if *next == byte);
        self.offset += usize::from(is_next);
        is_next
    }

    fn require(&mut self, byte: u8) -> Result<()> {
        if self.eat(byte) {
            Ok(())
        } else {
            Err(self.malformed())
        }
    }

    /// Returns whether the current object or list has another element. If so, this consumes the
    /// comma before that element. Otherwise it consumes the `closing` bracket.
    fn has_more(&mut self, closing: u8) -> Result<bool> {
        let is_first = std::mem::take(&mut self.is_first);
        if self.eat(closing) {
            self.depth -= 1;
            return Ok(false);
        }
        if !is_first {
            self.require(b',')?;
        }
        Ok(true)
    }

    /// Lets serde_json parse the next value.
    fn delegate<T: Deserialize<'a>>(&mut self) -> Result<T> {
        let mut values = serde_json::Deserializer::from_slice(self.rest()).into_iter();
        let Some(Ok(value)) = values.next() else {
            return Err(self.malformed());
        };
        self.offset += values.byte_offset();
        Ok(value)
    }

    /// Reads a string. A short string without escapes is borrowed from the input.
    fn string(&mut self) -> Result<Cow<'a, str>> {
        self.require(b'"')?;
        // Scan up to the first quote, backslash or control character, within the length limit.
        let limit = self.json.len().min(self.offset + MAX_SHORT_STRING_BYTES);
        let mut unscanned = &self.json[self.offset..limit];
        while let [byte, tail @ ..] = unscanned
            && !matches!(byte, b'"' | b'\\' | 0x00..=0x1f)
        {
            unscanned = tail;
        }
        let end = limit - unscanned.len();
        // The fast path: the scan stopped at the closing quote, and the input is UTF-8.
        if unscanned.first() == Some(&b'"')
            && let Some(text) = self.text.get(self.offset..end)
        {
            self.offset = end + 1;
            return Ok(Cow::Borrowed(text));
        }
        // Go back to the opening quote, so that serde_json sees the whole string.
        self.offset -= 1;
        self.delegate().map(Cow::Owned)
    }

    fn number(&mut self) -> Result<Token<'a>> {
        let rest = self.rest();
        let length = rest
            .iter()
            .take(MAX_SHORT_NUMBER_DIGITS)
            .take_while(|byte| byte.is_ascii_digit())
            .count();
        // The fast path: an unsigned integer without leading zeros, directly before a delimiter.
        let (digits, after) = rest.split_at(length);
        let is_plain_integer = matches!(digits, [b'0'] | [b'1'..=b'9', ..]);
        if is_plain_integer && matches!(after, [b',' | b'}' | b']', ..]) {
            self.offset += length;
            let value = digits
                .iter()
                .fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0'));
            return Ok(Token::Unsigned(value));
        }
        let number: Number = self.delegate()?;
        if let Some(unsigned) = number.as_u64() {
            Ok(Token::Unsigned(unsigned))
        } else if let Some(signed) = number.as_i64() {
            Ok(Token::Signed(signed))
        } else if let Some(float) = number.as_f64() {
            Ok(Token::Float(float))
        } else {
            Err(self.malformed())
        }
    }
}

/// Skips JSON white space. `trim_ascii_start` would also skip a form feed, which JSON forbids.
fn trim(mut json: &[u8]) -> &[u8] {
    while let [b' ' | b'\n' | b'\t' | b'\r', rest @ ..] = json {
        json = rest;
    }
    json
}

impl<'a> Source<'a> for JsonSource<'a> {
    fn peek(&mut self) -> Peeked {
        match self.rest() {
            [b'n', ..] => Peeked::Null,
            [b'[', rest @ ..] if matches!(trim(rest), [b']', ..]) => Peeked::EmptyList,
            [b'{', rest @ ..] if matches!(trim(rest), [b'}', ..]) => Peeked::EmptyObject,
            _ => Peeked::Other,
        }
    }

    fn value(&mut self) -> Result<Token<'a>> {
        let (token, length) = match self.rest() {
            [b'"', ..] => return self.string().map(Token::String),
            [b'-' | b'0'..=b'9', ..] => return self.number(),
            [opening @ (b'{' | b'['), ..] if self.depth < MAX_DEPTH => {
                self.depth += 1;
                self.is_first = true;
                let token = if *opening == b'{' {
                    Token::Object
                } else {
                    Token::List
                };
                (token, 1)
            }
            rest if rest.starts_with(b"true") => (Token::Bool(true), 4),
            rest if rest.starts_with(b"false") => (Token::Bool(false), 5),
            rest if rest.starts_with(b"null") => (Token::Null, 4),
            _ => return Err(self.malformed()),
        };
        self.offset += length;
        Ok(token)
    }

    fn skip(&mut self) -> Result<()> {
        self.delegate().map(|IgnoredAny| ())
    }

    fn key(&mut self) -> Result<Option<Cow<'a, str>>> {
        if !self.has_more(b'}')? {
            return Ok(None);
        }
        let key = self.string()?;
        self.require(b':')?;
        Ok(Some(key))
    }

    fn item(&mut self) -> Result<bool> {
        self.has_more(b']')
    }

    fn end(&mut self) -> Result<()> {
        if self.rest().is_empty() {
            Ok(())
        } else {
            Err(self.malformed())
        }
    }
}
