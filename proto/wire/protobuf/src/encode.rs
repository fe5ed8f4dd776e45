//! Transcodes JSON to protobuf in one pass, without building a tree.
//!
//! A JSON member is skipped if it is null, or if the protobuf message has no such field. A Go
//! client would skip those members too.
//!
//! serde_json drives the recursion: it passes each JSON value to a `visit_*` method of
//! `FieldWriter`, which writes the value according to the field's [`Type`].
//!
//! Types with a custom JSON form, such as `Quantity`, are small messages in protobuf. The literal
//! field numbers in this file are those of Kubernetes' `.proto` files.

use std::borrow::Cow;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::Error;
use crate::descriptor::{Descriptor, Form, Type};
use crate::wire::Writer;

/// Writes a JSON object as field `number`. The descriptor maps the object's keys to fields.
pub(crate) fn message(
    out: &mut Writer,
    number: u32,
    message: Descriptor,
    json: &[u8],
) -> Result<(), Error> {
    let json = std::str::from_utf8(json).map_err(|_| Error::Utf8)?;
    let writer = FieldWriter::single(out, number, Type::Message(message));
    Ok(writer.deserialize(&mut serde_json::Deserializer::from_str(json))?)
}

/// Writes the next JSON value as one protobuf field.
struct FieldWriter<'a> {
    out: &'a mut Writer,
    number: u32,
    /// Whether the field is a single value, a repeated field or a map.
    form: Form,
    ty: Type,
}

/// A JSON key, which is borrowed from the input unless it has escapes.
#[derive(Deserialize)]
pub(crate) struct Key<'a>(#[serde(borrow)] pub Cow<'a, str>);

impl<'a> FieldWriter<'a> {
    fn single(out: &'a mut Writer, number: u32, ty: Type) -> Self {
        FieldWriter {
            out,
            number,
            form: Form::Single,
            ty,
        }
    }

    fn mismatch<E: de::Error>(&self, found: &str) -> E {
        E::custom(format_args!("field {} cannot hold {found}", self.number))
    }
}

fn members<'de, A: MapAccess<'de>>(
    out: &mut Writer,
    message: Descriptor,
    map: &mut A,
) -> Result<(), A::Error> {
    while let Some(Key(name)) = map.next_key()? {
        member(out, message, &name, map)?;
    }
    Ok(())
}

/// Encodes one JSON member. An *inline* message is nested in protobuf, but in JSON its fields are
/// members of the parent. Each such member is written in a separate copy of the nested message, and
/// protobuf decoders merge the copies.
fn member<'de, A: MapAccess<'de>>(
    out: &mut Writer,
    message: Descriptor,
    name: &str,
    map: &mut A,
) -> Result<(), A::Error> {
    let Some(field) = message.member(name) else {
        return map.next_value::<IgnoredAny>().map(drop);
    };
    let (number, form, ty) = (field.number, field.form, field.ty);
    match (form, ty) {
        (Form::Inline, Type::Message(inner)) => {
            out.message(number, |out| member(out, inner, name, map))
        }
        _ => map.next_value_seed(FieldWriter {
            out,
            number,
            form,
            ty,
        }),
    }
}

/// Writes each item of a JSON list as one occurrence of the field `number`.
fn items<'de, A: SeqAccess<'de>>(
    out: &mut Writer,
    number: u32,
    ty: Type,
    list: &mut A,
) -> Result<(), A::Error> {
    loop {
        let writer = FieldWriter::single(out, number, ty);
        let written = list.next_element_seed(writer)?;
        if written.is_none() {
            break;
        }
    }
    Ok(())
}

impl<'de> DeserializeSeed<'de> for FieldWriter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        let is_raw = matches!((self.form, self.ty), (Form::Single, Type::Raw));
        if !is_raw {
            return json.deserialize_any(self);
        }
        // A raw type, such as `RawExtension`, is a message whose field 1 holds the JSON text.
        let raw = <&RawValue>::deserialize(json)?.get();
        self.out.message(self.number, |out| {
            if raw != "null" {
                out.bytes(1, raw.as_bytes());
            }
        });
        Ok(())
    }
}

impl<'de> Visitor<'de> for FieldWriter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        match self.ty {
            Type::Bool => self.out.integer(self.number, value.into()),
            // This type is a CRD's `JSONSchemaPropsOrBool`, whose field 1 is `allows`.
            Type::SchemaOrBool => self
                .out
                .message(self.number, |out| out.integer(1, value.into())),
            _ => return Err(self.mismatch("a boolean")),
        }
        Ok(())
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        match self.ty {
            Type::Integer => self.out.integer(self.number, value),
            // Field 2 is `intVal`.
            Type::IntOrString => self.out.message(self.number, |out| out.integer(2, value)),
            Type::Quantity => return self.visit_str(&value.to_string()),
            _ => return self.visit_f64(value as f64),
        }
        Ok(())
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        match i64::try_from(value) {
            Ok(value) => self.visit_i64(value),
            Err(_) => self.visit_f64(value as f64),
        }
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        match self.ty {
            Type::Double => self.out.double(self.number, value),
            Type::Quantity => return self.visit_str(&value.to_string()),
            _ => return Err(self.mismatch("this number")),
        }
        Ok(())
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<(), E> {
        let number = self.number;
        match self.ty {
            Type::String => self.out.bytes(number, value.as_bytes()),
            Type::Bytes => self
                .out
                .bytes(number, &STANDARD.decode(value).map_err(E::custom)?),
            Type::Quantity => self
                .out
                .message(number, |out| out.bytes(1, value.as_bytes())),
            // The fields are `type` (1 for a string), `intVal` and `strVal`.
            Type::IntOrString => self.out.message(number, |out| {
                out.integer(1, 1);
                out.bytes(3, value.as_bytes());
            }),
            Type::Time | Type::MicroTime => {
                // `clamp` replaces a time before year 0. The message's fields are `seconds` and
                // `nanos`.
                let nanos = caravel_codec::time::clamp(value)
                    .parse::<jiff::Timestamp>()
                    .map_err(E::custom)?
                    .as_nanosecond();
                self.out.message(number, |out| {
                    out.integer(1, nanos.div_euclid(1_000_000_000) as i64);
                    out.integer(2, nanos.rem_euclid(1_000_000_000) as i64);
                });
            }
            _ => return Err(self.mismatch("a string")),
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        // A repeated field is written directly. The other list types are wrapper messages, which
        // hold the items in their field `list_number`.
        let (list_number, ty) = match (self.form, self.ty) {
            (Form::Repeated, ty) => return items(self.out, self.number, ty, &mut list),
            (_, Type::Strings) => (1, Type::String),
            (_, Type::SchemaOrStrings) => (2, Type::String),
            (_, Type::SchemaOrArray) => (2, Type::Message(Descriptor::schema())),
            _ => return Err(self.mismatch("a list")),
        };
        self.out
            .message(self.number, |out| items(out, list_number, ty, &mut list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let (number, map) = (self.number, &mut map);
        match (self.form, self.ty) {
            // Each map entry is a message with the key in field 1 and the value in field 2.
            (Form::Map, ty) => {
                while let Some(Key(key)) = map.next_key()? {
                    self.out.message(number, |out| {
                        out.bytes(1, key.as_bytes());
                        map.next_value_seed(FieldWriter::single(out, 2, ty))
                    })?;
                }
                Ok(())
            }
            (_, Type::Message(message)) => {
                self.out.message(number, |out| members(out, message, map))
            }
            // Field 1 of these wrappers is the single schema.
            (_, Type::SchemaOrArray | Type::SchemaOrStrings) => self.out.message(number, |out| {
                out.message(1, |out| members(out, Descriptor::schema(), map))
            }),
            // The fields are `allows`, which is true here, and `schema`.
            (_, Type::SchemaOrBool) => self.out.message(number, |out| {
                out.integer(1, 1);
                out.message(2, |out| members(out, Descriptor::schema(), map))
            }),
            _ => Err(self.mismatch("an object")),
        }
    }
}
