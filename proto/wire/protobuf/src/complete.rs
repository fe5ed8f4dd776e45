//! Adds the JSON keys that Kubernetes' Go types write even when they are unset: fields without
//! `omitempty`, and structs, which `omitempty` never drops. Clients that index raw JSON rely on
//! these keys.
//!
//! A document with all these keys is *complete*. For example, a container without `resources` gets
//! `"resources":{}`. A complete document begins with the key `kind`, as in Go's output, and an
//! incomplete document begins with `apiVersion`. The two can therefore be told apart without
//! parsing. See `docs/adr/037-*`.
//!
//! A protobuf message's [`Descriptor`] says what Go writes for each field that is unset.

use std::fmt;

use caravel_codec::splice;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::descriptor::{Descriptor, Field, Form, JsonIfUnset, Type};
use crate::encode::Key;

/// Whether a document of a built-in kind is complete.
pub fn is_complete(json: &[u8]) -> bool {
    json.starts_with(br#"{"kind":"#)
}

/// Returns the document with every key that Go would write, or `None` if it is not of a built-in
/// kind.
pub fn complete(json: &[u8]) -> Option<Vec<u8>> {
    Output::of(json).map(|output| output.json)
}

/// Completes the document only if every missing key would get `null`, which decodes like an absent
/// key. Otherwise the document is returned unchanged, because an added `{}` or `""` would make the
/// stored object differ from the object that the client wrote.
pub fn complete_for_storage(json: Vec<u8>) -> Vec<u8> {
    match Output::of(&json) {
        Some(output) if !output.added_zero => output.json,
        _ => json,
    }
}

/// The JSON that Go writes for the zero value of an OpenAPI definition, such as `io.k8s.api.core.v1.Container`.
pub fn zero_value(definition: &str) -> Option<Vec<u8>> {
    let mut output = Output {
        json: Vec::new(),
        added_zero: false,
    };
    output.zero(Type::Message(Descriptor::defined_as(definition)?));
    Some(output.json)
}

/// The fields of an OpenAPI definition that Go omits if they are `""`, 0, false or empty.
pub fn omitted_if_zero(definition: &str) -> Vec<&'static str> {
    fn omitted_fields(message: Descriptor) -> Vec<&'static str> {
        let names = |field: &Field| match (field.form, field.ty, field.json_if_unset) {
            (Form::Inline, Type::Message(inner), _) => omitted_fields(inner),
            (Form::OmitEmpty | Form::Repeated | Form::Map, _, JsonIfUnset::Omitted) => {
                vec![field.name]
            }
            _ => Vec::new(),
        };
        message.fields().iter().flat_map(names).collect()
    }
    Descriptor::defined_as(definition).map_or_else(Vec::new, omitted_fields)
}

/// The completed JSON, while it is being written.
struct Output {
    json: Vec<u8>,
    /// Whether a zero value such as `{}` or `""` was added, and not only nulls.
    added_zero: bool,
}

impl Output {
    /// Copies the document and adds its missing keys.
    fn of(json: &[u8]) -> Option<Self> {
        let text = |name| serde_json::from_slice::<&str>(splice::find(json, &[name])?).ok();
        let api_version = text("apiVersion")?;
        let kind = text("kind")?;
        let message = Descriptor::of(api_version, kind)?;
        let mut output = Self {
            json: Vec::with_capacity(json.len() + 256),
            added_zero: false,
        };
        output
            .json
            .extend(format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}""#).bytes());
        let mut reader = serde_json::Deserializer::from_str(std::str::from_utf8(json).ok()?);
        reader
            .deserialize_any(Copier {
                output: &mut output,
                message,
                shape: Shape::Document,
            })
            .ok()?;
        Some(output)
    }

    /// Writes a comma, unless an object or a list was just opened.
    fn separate(&mut self) {
        if !matches!(self.json.last(), Some(b'{' | b'[')) {
            self.json.push(b',');
        }
    }

    fn key(&mut self, name: &str) {
        self.separate();
        serde_json::to_writer(&mut self.json, name).expect("a vector takes any write");
        self.json.push(b':');
    }

    /// Writes the fields of `message` that are not in `present` into the unfinished JSON object.
    fn add_missing(&mut self, message: Descriptor, present: &[&str]) {
        for field in message.fields() {
            match (field.form, field.ty, field.json_if_unset) {
                // The fields of an inlined Go struct are members of the same JSON object.
                (Form::Inline, Type::Message(inner), _) => self.add_missing(inner, present),
                (_, _, JsonIfUnset::Omitted) => {}
                _ if present.contains(&field.name) => {}
                (_, _, JsonIfUnset::Null) => {
                    self.key(field.name);
                    self.json.extend(b"null");
                }
                (_, ty, JsonIfUnset::Zero) => {
                    self.key(field.name);
                    self.zero(ty);
                }
            }
        }
    }

    /// Writes the zero value of `ty`. For a message, that is an object with the keys that Go always
    /// writes.
    fn zero(&mut self, ty: Type) {
        self.added_zero = true;
        let text = match ty {
            Type::Message(message) => {
                self.json.push(b'{');
                self.add_missing(message, &[]);
                "}"
            }
            Type::String => r#""""#,
            Type::Quantity => r#""0""#,
            Type::Bool => "false",
            Type::Integer | Type::Double | Type::IntOrString => "0",
            _ => "null",
        };
        self.json.extend(text.bytes());
    }
}

/// How the JSON value that a `Copier` reads contains its messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    /// The top level, whose `kind` and `apiVersion` are written already.
    Document,
    /// A message, or a list of messages.
    Message,
    /// A map whose values are messages.
    Map,
}

/// A serde visitor that copies the next JSON value, and completes each message in it.
struct Copier<'a> {
    output: &'a mut Output,
    message: Descriptor,
    shape: Shape,
}

/// Returns the field with this JSON name, searching inline messages too.
pub(crate) fn field(message: Descriptor, name: &str) -> Option<&'static Field> {
    match message.member(name)? {
        Field {
            form: Form::Inline,
            ty: Type::Message(inner),
            ..
        } => field(*inner, name),
        own => Some(own),
    }
}

impl<'de> DeserializeSeed<'de> for Copier<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Copier<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or a list of objects")
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.output.json.extend(b"null");
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let Copier {
            output,
            message,
            shape,
        } = self;
        output.json.push(b'[');
        while list
            .next_element_seed(Copier {
                output,
                message,
                shape,
            })?
            .is_some()
        {
            output.json.push(b',');
        }
        // Each item was followed by a comma, so remove the last one.
        output.json.pop_if(|last| *last == b',');
        output.json.push(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Copier {
            output,
            message,
            shape,
        } = self;
        // `Output::of` has already written the document's `{`, `kind` and `apiVersion`.
        if shape != Shape::Document {
            output.json.push(b'{');
        }
        // The keys of this object that `add_missing` would otherwise add.
        let mut present = Vec::new();
        while let Some(Key(name)) = map.next_key()? {
            if shape == Shape::Document && (name == "kind" || name == "apiVersion") {
                map.next_value::<IgnoredAny>()?;
                continue;
            }
            output.key(&name);
            // A map's keys are not field names, and each of its values is a message.
            if shape == Shape::Map {
                map.next_value_seed(Copier {
                    output,
                    message,
                    shape: Shape::Message,
                })?;
                continue;
            }
            let field = field(message, &name);
            if let Some(field) = field
                && field.json_if_unset != JsonIfUnset::Omitted
            {
                present.push(field.name);
            }
            match field.map(|field| (field.form, field.ty)) {
                // The field holds messages, which may lack keys of their own.
                Some((form, Type::Message(inner))) => {
                    let inner_shape = if form == Form::Map {
                        Shape::Map
                    } else {
                        Shape::Message
                    };
                    map.next_value_seed(Copier {
                        output,
                        message: inner,
                        shape: inner_shape,
                    })?;
                }
                // Any other field, known or not, is copied unchanged.
                _ => output
                    .json
                    .extend(map.next_value::<&RawValue>()?.get().as_bytes()),
            }
        }
        if shape != Shape::Map {
            output.add_missing(message, &present);
        }
        output.json.push(b'}');
        Ok(())
    }
}
