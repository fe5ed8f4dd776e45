//! Transcodes protobuf to JSON bytes, without building a tree. Unknown fields are skipped, and the
//! depth and output size are limited.
//!
//! A [`Descriptor`] lists a message's fields, each with its number, JSON name, [`Form`] and
//! [`Type`]. A [`WireValue`] is one occurrence of a field in the input. Three methods recurse:
//!
//! 1. `members` reads a message, and groups the values by field.
//! 2. `field` writes one field by its form: as a single value, a list or a map.
//! 3. `value` writes one value by its type, and calls `members` for a nested message.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde::de::IgnoredAny;

use crate::Error;
use crate::descriptor::{Descriptor, Field, Form, Type};
use crate::wire::{FieldReader, WireValue};

/// The nesting limit for messages. The API server limits JSON bodies to 120 levels. Each level
/// corresponds to at most one message, so no valid object exceeds this.
const MAX_DEPTH: usize = 128;

pub(crate) struct Decoder {
    pub json: Vec<u8>,
    limit: usize,
    depth: usize,
}

impl Decoder {
    /// Creates a decoder that fails once its JSON exceeds `limit` bytes.
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            json: Vec::new(),
            limit,
            depth: 0,
        }
    }

    pub(crate) fn scalar(&mut self, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        Ok(serde_json::to_writer(&mut self.json, value)?)
    }

    /// Checks the size limit, and writes the comma before a member or item if one is needed.
    fn separate(&mut self) -> Result<(), Error> {
        if self.json.len() > self.limit {
            return Err(Error::TooLarge);
        }
        if !matches!(self.json.last(), Some(b'{' | b'[')) {
            self.json.push(b',');
        }
        Ok(())
    }

    pub(crate) fn key(&mut self, name: &str) -> Result<(), Error> {
        self.separate()?;
        self.scalar(name)?;
        self.json.push(b':');
        Ok(())
    }

    /// Writes a message's fields as members of the open JSON object.
    pub(crate) fn members(&mut self, message: Descriptor, bytes: &[u8]) -> Result<(), Error> {
        if self.depth == MAX_DEPTH {
            return Err(Error::TooDeep);
        }
        self.depth += 1;
        // A repeated field's items may be scattered through the message, so the fields are grouped
        // first.
        let (fields, mut reader, mut found) = (message.fields(), FieldReader(bytes), Vec::new());
        while let Some((number, value)) = reader.next()? {
            if let Ok(index) = fields.binary_search_by_key(&number, |field| field.number) {
                found.push((index, value));
            }
        }
        found.sort_by_key(|(index, _)| *index);
        for occurrences in found.chunk_by(|(one, _), (other, _)| one == other) {
            let (index, _) = occurrences[0];
            self.field(&fields[index], occurrences.iter().map(|(_, value)| *value))?;
        }
        self.depth -= 1;
        Ok(())
    }

    fn field<'a>(
        &mut self,
        field: &Field,
        mut values: impl DoubleEndedIterator<Item = WireValue<'a>>,
    ) -> Result<(), Error> {
        match (field.form, field.ty) {
            // An inline message has no key. Its fields become members of the open object.
            (Form::Inline, Type::Message(inner)) => {
                values.try_for_each(|value| self.members(inner, value.bytes()?))
            }
            (Form::Repeated, ty) => {
                self.key(field.name)?;
                self.list(ty, values)
            }
            // Each map entry is a message with the key in field 1 and the value in field 2.
            (Form::Map, ty) => {
                self.key(field.name)?;
                self.json.push(b'{');
                for entry in values {
                    self.key(entry.text_field(1)?)?;
                    self.value(ty, entry.field(2)?.unwrap_or(zero(ty)))?;
                }
                self.json.push(b'}');
                Ok(())
            }
            // If a non-repeated field occurs several times, the last value wins.
            (_, ty) => match values
                .next_back()
                .filter(|value| !is_omitted(field, *value))
            {
                Some(value) => {
                    self.key(field.name)?;
                    self.value(ty, value)
                }
                None => Ok(()),
            },
        }
    }

    fn list<'a>(
        &mut self,
        ty: Type,
        values: impl Iterator<Item = WireValue<'a>>,
    ) -> Result<(), Error> {
        self.json.push(b'[');
        for value in values {
            // Repeated integers may be packed, as consecutive varints in one value.
            if let (Type::Integer, WireValue::Bytes(packed)) = (ty, value) {
                let mut reader = FieldReader(packed);
                while !reader.0.is_empty() {
                    self.separate()?;
                    self.scalar(&reader.varint()?.cast_signed())?;
                }
            } else {
                self.separate()?;
                self.value(ty, value)?;
            }
        }
        self.json.push(b']');
        Ok(())
    }

    /// Writes the repeated field `number` of a wrapper message as a JSON list.
    fn wrapped_list(&mut self, ty: Type, wrapper: WireValue<'_>, number: u32) -> Result<(), Error> {
        // The reader cannot fail: the caller has already parsed the whole wrapper with
        // `WireValue::field`.
        let mut reader = FieldReader(wrapper.bytes()?);
        let fields = std::iter::from_fn(|| reader.next().ok().flatten());
        self.list(
            ty,
            fields
                .filter(|field| field.0 == number)
                .map(|field| field.1),
        )
    }

    /// Writes one value. Kubernetes wraps its special types in messages, whose fields are read by
    /// number:
    ///
    /// - `Quantity`, `Raw` (embedded JSON) and `Strings`: the content is field 1.
    /// - `IntOrString`: field 1 is 1 for a string, field 2 is the integer, and field 3 the string.
    /// - `SchemaOrArray` and `SchemaOrStrings`: field 1 is a single schema, and field 2 the list.
    /// - `SchemaOrBool`: field 1 is the boolean, and field 2 the schema.
    fn value(&mut self, ty: Type, value: WireValue<'_>) -> Result<(), Error> {
        let schema = || Type::Message(Descriptor::schema());
        match ty {
            Type::String => self.scalar(value.text()?),
            Type::Bool => self.scalar(&(value.integer()? != 0)),
            Type::Integer => self.scalar(&value.integer()?),
            Type::Bytes => self.scalar(&STANDARD.encode(value.bytes()?)),
            Type::Double => self.scalar(&f64::from_bits(value.integer()?.cast_unsigned())),
            Type::Quantity => self.scalar(value.text_field(1)?),
            Type::IntOrString if value.integer_field(1)? == 1 => self.scalar(value.text_field(3)?),
            Type::IntOrString => self.scalar(&value.integer_field(2)?),
            Type::Time => self.scalar(&format_args!("{:.0}", timestamp(value)?)),
            Type::MicroTime => self.scalar(&format_args!("{:.6}", timestamp(value)?)),
            Type::Raw => {
                let json = match value.text_field(1)? {
                    "" => "null",
                    text => text,
                };
                // Check that the text is exactly one JSON value, so that it cannot add members to
                // the enclosing object.
                serde_json::from_str::<IgnoredAny>(json)?;
                self.json.extend_from_slice(json.as_bytes());
                Ok(())
            }
            // `field` is called only to check the wrapper's encoding, as `wrapped_list` requires.
            Type::Strings => value
                .field(1)
                .and_then(|_| self.wrapped_list(Type::String, value, 1)),
            Type::SchemaOrArray if value.field(2)?.is_some() => {
                self.wrapped_list(schema(), value, 2)
            }
            Type::SchemaOrStrings if value.field(2)?.is_some() => {
                self.wrapped_list(Type::String, value, 2)
            }
            Type::SchemaOrArray | Type::SchemaOrStrings => match value.field(1)? {
                Some(single_schema) => self.value(schema(), single_schema),
                None => self.scalar(&serde_json::Value::Null),
            },
            Type::SchemaOrBool => match value.field(2)? {
                Some(single_schema) => self.value(schema(), single_schema),
                None => self.scalar(&(value.integer_field(1)? != 0)),
            },
            Type::Message(message) => {
                self.json.push(b'{');
                self.members(message, value.bytes()?)?;
                self.json.push(b'}');
                Ok(())
            }
        }
    }
}

/// Whether JSON omits a non-repeated field with this value.
pub(crate) fn is_omitted(field: &Field, value: WireValue<'_>) -> bool {
    match value {
        WireValue::Number(0) | WireValue::Bytes([]) if field.form == Form::OmitEmpty => true,
        // Go encodes its zero time, and an absent raw value, as an empty message.
        WireValue::Bytes([]) => matches!(field.ty, Type::Time | Type::MicroTime | Type::Raw),
        _ => false,
    }
}

/// Returns the default value, for a map entry that omits its value.
pub(crate) fn zero(ty: Type) -> WireValue<'static> {
    match ty {
        Type::Bool | Type::Integer | Type::Double => WireValue::Number(0),
        _ => WireValue::Bytes(&[]),
    }
}

/// Reads a time, which has its seconds in field 1 and its nanoseconds in field 2.
pub(crate) fn timestamp(value: WireValue<'_>) -> Result<jiff::Timestamp, Error> {
    let nanos = i32::try_from(value.integer_field(2)?)
        .ok()
        .filter(|nanos| (0..1_000_000_000).contains(nanos));
    jiff::Timestamp::new(value.integer_field(1)?, nanos.ok_or(Error::Time)?)
        .map_err(|_| Error::Time)
}
