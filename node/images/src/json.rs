//! Reads JSON into structs as Go's `encoding/json` does: field names match in any case, and null is the zero value.

use std::collections::BTreeMap;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::Error;
use serde_json::value::RawValue;

pub(crate) fn from_slice<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let text = String::from_utf8_lossy(bytes);
    T::deserialize(Lenient(serde_json::from_str(&text)?))
}

/// Unparsed text: fields that nobody asks for take no memory.
struct Lenient<'de>(&'de RawValue);

impl<'de> Lenient<'de> {
    fn parse<T: serde::Deserialize<'de> + Default>(self) -> Result<T, Error> {
        Ok(serde_json::from_str::<Option<T>>(self.0.get())?.unwrap_or_default())
    }

    fn is_null(&self) -> bool {
        self.0.get() == "null"
    }
}

impl<'de> IntoDeserializer<'de, Error> for Lenient<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Lenient<'de> {
    type Error = Error;

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct enum identifier
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.0.deserialize_any(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_string(self.parse()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_null() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items: Vec<&RawValue> = self.parse()?;
        visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(Lenient)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let members: BTreeMap<String, &RawValue> = self.parse()?;
        visitor.visit_map(MapDeserializer::new(
            members
                .into_iter()
                .map(|(key, value)| (key, Lenient(value))),
        ))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let members: BTreeMap<String, &RawValue> = self.parse()?;
        let present = fields.iter().filter_map(|field| {
            let in_any_case = || {
                members
                    .iter()
                    .find(|(key, _)| key.eq_ignore_ascii_case(field))
            };
            let (_, value) = members.get_key_value(*field).or_else(in_any_case)?;
            Some((*field, Lenient(value))).filter(|(_, value)| !value.is_null())
        });
        visitor.visit_map(MapDeserializer::new(present))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_and_nulls_do_not_matter() {
        #[derive(Debug, Default, PartialEq, serde::Deserialize)]
        #[serde(default)]
        struct Sample {
            name: String,
            size: u64,
            list: Vec<String>,
            map: BTreeMap<String, Sample>,
        }
        let read: Sample = from_slice(br#" {"NAME": "a", "size": null, "List": ["b", null], "map": {"C": null}, "other": [1]} "#).unwrap();
        let expected = Sample {
            name: "a".into(),
            size: 0,
            list: vec!["b".into(), String::new()],
            map: [("C".into(), Sample::default())].into(),
        };
        assert_eq!(read, expected);
        assert!(from_slice::<Sample>(br#"{"name": 1}"#).is_err());
    }
}
