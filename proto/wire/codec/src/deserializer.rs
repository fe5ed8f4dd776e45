//! A serde deserializer that reads the JSON tokens of any [`Source`].
//!
//! It is the only deserializer that the Kubernetes types are compiled for, which saves compile time
//! and code size. Its generic methods stay small, since each type gets its own copy of them.

use std::borrow::Cow;

use serde::de::value::StrDeserializer;
use serde::de::{
    self, DeserializeSeed, Error as _, Expected, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::{Error, Result};

use crate::source::{Peeked, Source, Token};

pub(crate) struct Deserializer<'s, 'de> {
    source: &'s mut dyn Source<'de>,
    /// Whether the last attempt to read a key found the end of the object instead.
    has_object_ended: bool,
}

impl<'s, 'de> Deserializer<'s, 'de> {
    pub(crate) fn new(source: &'s mut dyn Source<'de>) -> Self {
        Self {
            source,
            has_object_ended: false,
        }
    }

    /// Consumes the opening bracket of a `container`, which is `Map` or `Seq`.
    #[inline(never)]
    fn open(&mut self, container: Unexpected<'_>, expected: &dyn Expected) -> Result<()> {
        match (self.source.value()?, container) {
            (Token::Object, Unexpected::Map) | (Token::List, Unexpected::Seq) => Ok(()),
            (other, _) => Err(invalid_type(&other, expected)),
        }
    }

    /// Consumes the opening bracket of a struct. Returns true for a JSON object, and false if the
    /// fields are given as a list. A list is allowed only for a PodPreset, because releases up to
    /// 0.4.0 accepted that.
    #[inline(never)]
    fn open_struct(&mut self, name: &str, expected: &dyn Expected) -> Result<bool> {
        match (self.source.value()?, name) {
            (Token::Object, _) => Ok(true),
            (Token::List, "PodPreset" | "PodPresetSpec") => Ok(false),
            (other, _) => Err(invalid_type(&other, expected)),
        }
    }

    #[inline(never)]
    fn skip_null(&mut self) -> Result<bool> {
        if self.source.peek() != Peeked::Null {
            return Ok(false);
        }
        self.source.skip().map(|()| true)
    }
}

#[cold]
fn invalid_type(token: &Token<'_>, expected: &dyn Expected) -> Error {
    let found = match token {
        Token::Null => Unexpected::Unit,
        Token::Bool(value) => Unexpected::Bool(*value),
        Token::Unsigned(value) => Unexpected::Unsigned(*value),
        Token::Signed(value) => Unexpected::Signed(*value),
        Token::Float(value) => Unexpected::Float(*value),
        Token::String(text) => Unexpected::Str(text),
        Token::List => Unexpected::Seq,
        Token::Object => Unexpected::Map,
    };
    Error::invalid_type(found, expected)
}

impl<'de> de::Deserializer<'de> for &mut Deserializer<'_, 'de> {
    type Error = Error;

    #[inline(never)]
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.source.value()? {
            Token::Null => visitor.visit_unit(),
            Token::Bool(value) => visitor.visit_bool(value),
            Token::Unsigned(value) => visitor.visit_u64(value),
            Token::Signed(value) => visitor.visit_i64(value),
            Token::Float(value) => visitor.visit_f64(value),
            Token::String(Cow::Borrowed(text)) => visitor.visit_str(text),
            Token::String(Cow::Owned(text)) => visitor.visit_string(text),
            Token::List => visitor.visit_seq(self),
            Token::Object => {
                let value = visitor.visit_map(&mut *self)?;
                // A visitor may return before the object ends. The visitor of `serde_json::Value`
                // does so after the special key `$serde_json::private::RawValue`. Consume the
                // closing brace here, and if more members follow, fail with the message that
                // serde_json gives in this case.
                if !self.has_object_ended && self.source.key()?.is_some() {
                    return Err(Error::custom("trailing comma"));
                }
                Ok(value)
            }
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.skip_null()? {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.open(Unexpected::Seq, &visitor)?;
        visitor.visit_seq(self)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.open(Unexpected::Map, &visitor)?;
        visitor.visit_map(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        if self.open_struct(name, &visitor)? {
            return visitor.visit_map(self);
        }
        let mut fields = Positional(Some(self));
        let value = visitor.visit_seq(&mut fields)?;
        fields.end()?;
        Ok(value)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &str,
        visitor: V,
    ) -> Result<V::Value> {
        if !matches!(name, "Time" | "MicroTime") {
            return visitor.visit_newtype_struct(self);
        }
        match self.source.value()? {
            Token::String(text) => {
                // `clamp` replaces a time before the year 0 with the start of that year.
                visitor.visit_newtype_struct(StrDeserializer::new(crate::time::clamp(&text)))
            }
            other => Err(invalid_type(&other, &"a timestamp string")),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        match self.source.value()? {
            Token::String(name) => visitor.visit_enum(StrDeserializer::new(&name)),
            other => Err(invalid_type(&other, &"a string")),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.source.skip()?;
        visitor.visit_unit()
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct tuple tuple_struct identifier
    }
}

impl<'de> MapAccess<'de> for &mut Deserializer<'_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        let key = self.source.key()?;
        self.has_object_ended = key.is_none();
        match key {
            Some(key) => seed.deserialize(StrDeserializer::new(&key)).map(Some),
            None => Ok(None),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        seed.deserialize(&mut **self)
    }
}

impl<'de> SeqAccess<'de> for &mut Deserializer<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        if !self.source.item()? {
            return Ok(None);
        }
        seed.deserialize(&mut **self).map(Some)
    }
}

/// Reads a struct whose fields are given as a JSON list, in the order of their declaration.
///
/// The inner deserializer is set to `None` at the end of the list. If the list is shorter than the
/// struct, a derived visitor still requests the remaining fields, and those requests must not read
/// past the list.
struct Positional<'d, 's, 'de>(Option<&'d mut Deserializer<'s, 'de>>);

impl Positional<'_, '_, '_> {
    fn end(mut self) -> Result<()> {
        match self.next_element::<de::IgnoredAny>()? {
            Some(_) => Err(Error::custom("trailing characters")),
            None => Ok(()),
        }
    }
}

impl<'de> SeqAccess<'de> for Positional<'_, '_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        let Some(list) = &mut self.0 else {
            return Ok(None);
        };
        let field = list.next_element_seed(seed)?;
        if field.is_none() {
            self.0 = None;
        }
        Ok(field)
    }
}
