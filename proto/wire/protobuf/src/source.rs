//! Presents a protobuf message as a stream of JSON tokens, so that it can be decoded without first
//! being transcoded to JSON text.
//!
//! The decoder alternates between two calls. `key` or `item` reads the next protobuf field, and
//! stores its value in `pending`. `value` then turns `pending` into a token. If that value is a
//! message, a map or a list, it is pushed onto the stack `open`, from which later calls read.
//!
//! ```text
//! key()   -> "metadata"   open: [Pod]               pending: the ObjectMeta message
//! value() -> Object       open: [Pod, ObjectMeta]
//! key()   -> "name"       open: [Pod, ObjectMeta]   pending: a string
//! ```
//!
//! `ProtobufSource` fails on input that Go's encoder never writes, such as a repeated field whose
//! items are not adjacent. It also fails on some types in CRDs and review kinds, whose JSON form
//! differs from their protobuf fields. After a failure the caller falls back to transcoding, which
//! gives better errors. The caller must limit the depth and size.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use caravel_codec::JsonSource;
use caravel_codec::source::{Peeked, Source, Token};

use crate::Error;
use crate::decode::{is_omitted, timestamp, zero};
use crate::descriptor::{Descriptor, Field, Form, Type};
use crate::wire::{FieldReader, WireValue};

pub(crate) struct ProtobufSource<'a> {
    /// The `apiVersion` and `kind` from the envelope, which are emitted first.
    type_meta: std::array::IntoIter<(&'static str, &'a str), 2>,
    /// The containers that are being read, outermost first, each with its remaining bytes.
    open: Vec<(Container, FieldReader<'a>)>,
    /// The value that is emitted next. It is `None` if that value must be read from
    /// `embedded_json`.
    pending: Option<Pending<'a>>,
    /// Reads a field whose value is JSON text, such as `fieldsV1`.
    embedded_json: JsonSource<'a>,
}

enum Container {
    Message {
        fields: &'static [Field],
        /// One bit for each field that has been read, to detect a field that occurs again later.
        seen: u128,
        /// Whether JSON inlines this message, so that its fields belong to the enclosing object.
        is_inline: bool,
    },
    List(Type),
    Map(Type),
}

/// A value that has been found but not emitted. The reader of a list or a map covers exactly the
/// occurrences of that field.
enum Pending<'a> {
    Value(Type, WireValue<'a>),
    List(Type, FieldReader<'a>),
    Map(Type, FieldReader<'a>),
}

impl<'a> ProtobufSource<'a> {
    pub(crate) fn new(
        type_meta: [(&'static str, &'a str); 2],
        message: Descriptor,
        bytes: &'a [u8],
    ) -> Self {
        Self {
            type_meta: type_meta.into_iter(),
            open: Vec::with_capacity(12),
            pending: Some(Pending::Value(
                Type::Message(message),
                WireValue::Bytes(bytes),
            )),
            embedded_json: JsonSource::default(),
        }
    }

    fn set_pending(&mut self, ty: Type, value: WireValue<'a>) -> Result<(), Error> {
        if matches!(ty, Type::Raw) {
            // Fail if the previous embedded JSON had trailing text, and then start on this one.
            self.embedded_json.end()?;
            self.embedded_json = JsonSource::new(value.text_field(1)?.as_bytes());
        } else {
            self.pending = Some(Pending::Value(ty, value));
        }
        Ok(())
    }

    fn open_message(
        &mut self,
        message: Descriptor,
        value: WireValue<'a>,
        is_inline: bool,
    ) -> Result<(), Error> {
        let container = Container::Message {
            fields: message.fields(),
            seen: 0,
            is_inline,
        };
        self.open.push((container, FieldReader(value.bytes()?)));
        Ok(())
    }

    fn token(&mut self, pending: Pending<'a>) -> Result<Token<'a>, Error> {
        match pending {
            Pending::Value(Type::Message(message), value) => {
                let is_inline = false;
                self.open_message(message, value, is_inline)?;
                Ok(Token::Object)
            }
            Pending::Value(ty, value) => scalar(ty, value),
            Pending::Map(ty, entries) => {
                self.open.push((Container::Map(ty), entries));
                Ok(Token::Object)
            }
            Pending::List(ty, items) => {
                self.open.push((Container::List(ty), items));
                Ok(Token::List)
            }
        }
    }

    /// Advances to the next member of the innermost message or map, and returns its key. The loop
    /// passes over the fields that have no key in JSON: unknown, omitted and inline ones.
    fn next_key(&mut self) -> Result<Option<&'a str>, Error> {
        if let Some((name, text)) = self.type_meta.next() {
            self.set_pending(Type::String, WireValue::Bytes(text.as_bytes()))?;
            return Ok(Some(name));
        }
        loop {
            let (container, reader) = self.open.last_mut().ok_or(Error::Truncated)?;
            // `reader.0` is the container's unread bytes.
            let from_field_start = reader.0;
            let Some((number, value)) = reader.next()? else {
                // The container has ended. After an inline message, the JSON object continues with
                // the fields of the enclosing message.
                let is_inline = matches!(
                    container,
                    Container::Message {
                        is_inline: true,
                        ..
                    }
                );
                self.open.pop();
                if is_inline {
                    continue;
                }
                return Ok(None);
            };
            let field = match *container {
                Container::List(_) => return Err(Error::WireType),
                Container::Map(ty) => {
                    // A map entry has its key in field 1, and its value in field 2.
                    self.set_pending(ty, value.field(2)?.unwrap_or(zero(ty)))?;
                    return value.text_field(1).map(Some);
                }
                Container::Message {
                    fields,
                    ref mut seen,
                    ..
                } => {
                    let Ok(index) = fields.binary_search_by_key(&number, |field| field.number)
                    else {
                        continue;
                    };
                    // Fail if the field occurs again, because its key has already been emitted.
                    // Fields from index 127 on share a bit, which at worst makes the caller
                    // transcode.
                    let bit = 1 << index.min(127);
                    if *seen & bit != 0 {
                        return Err(Error::WireType);
                    }
                    *seen |= bit;
                    &fields[index]
                }
            };
            match (field.form, field.ty) {
                (Form::Inline, Type::Message(inner)) => {
                    self.open_message(inner, value, true)?;
                    continue;
                }
                (Form::Repeated, ty) => {
                    let items = adjacent_values(from_field_start, reader, number)?;
                    self.pending = Some(Pending::List(ty, items));
                }
                (Form::Map, ty) => {
                    let entries = adjacent_values(from_field_start, reader, number)?;
                    self.pending = Some(Pending::Map(ty, entries));
                }
                _ if is_omitted(field, value) => continue,
                (_, ty) => self.set_pending(ty, value)?,
            }
            return Ok(Some(field.name));
        }
    }

    /// Advances to the next item of the innermost list, and returns whether there is one.
    fn next_item(&mut self) -> Result<bool, Error> {
        let Some(&mut (Container::List(ty), ref mut reader)) = self.open.last_mut() else {
            return Err(Error::WireType);
        };
        let Some((_, value)) = reader.next()? else {
            self.open.pop();
            return Ok(false);
        };
        self.set_pending(ty, value)?;
        Ok(true)
    }
}

/// Returns a reader over the adjacent occurrences of a field at the start of `from`. `reader` has
/// already consumed the first occurrence, and is advanced past the last.
fn adjacent_values<'a>(
    from: &'a [u8],
    reader: &mut FieldReader<'a>,
    number: u32,
) -> Result<FieldReader<'a>, Error> {
    let mut ahead = FieldReader(reader.0);
    while ahead
        .next()?
        .is_some_and(|(following, _)| following == number)
    {
        reader.0 = ahead.0;
    }
    Ok(FieldReader(&from[..from.len() - reader.0.len()]))
}

fn scalar(ty: Type, value: WireValue<'_>) -> Result<Token<'_>, Error> {
    Ok(match ty {
        Type::String => Token::String(value.text()?.into()),
        Type::Bool => Token::Bool(value.integer()? != 0),
        Type::Integer => Token::Signed(value.integer()?),
        Type::Bytes => Token::String(STANDARD.encode(value.bytes()?).into()),
        Type::Quantity => Token::String(value.text_field(1)?.into()),
        // Field 1 is the type: 1 for a string in field 3, or 0 for an integer in field 2.
        Type::IntOrString if value.integer_field(1)? == 1 => {
            Token::String(value.text_field(3)?.into())
        }
        Type::IntOrString => Token::Signed(value.integer_field(2)?),
        Type::Time => Token::String(format!("{:.0}", timestamp(value)?).into()),
        Type::MicroTime => Token::String(format!("{:.6}", timestamp(value)?).into()),
        _ => return Err(Error::WireType),
    })
}

fn failed(error: Error) -> serde_json::Error {
    serde::de::Error::custom(error)
}

impl<'a> Source<'a> for ProtobufSource<'a> {
    fn peek(&mut self) -> Peeked {
        match self.pending {
            Some(_) => Peeked::Other,
            None => self.embedded_json.peek(),
        }
    }

    fn value(&mut self) -> serde_json::Result<Token<'a>> {
        match self.pending.take() {
            Some(pending) => self.token(pending).map_err(failed),
            None => self.embedded_json.value(),
        }
    }

    fn skip(&mut self) -> serde_json::Result<()> {
        match self.pending.take() {
            Some(_) => Ok(()),
            None => self.embedded_json.skip(),
        }
    }

    fn key(&mut self) -> serde_json::Result<Option<Cow<'a, str>>> {
        if self.embedded_json.is_nested() {
            return self.embedded_json.key();
        }
        Ok(self.next_key().map_err(failed)?.map(Cow::Borrowed))
    }

    fn item(&mut self) -> serde_json::Result<bool> {
        if self.embedded_json.is_nested() {
            return self.embedded_json.item();
        }
        self.next_item().map_err(failed)
    }

    fn end(&mut self) -> serde_json::Result<()> {
        self.embedded_json.end()
    }
}
