//! Reads JSON into structs as Go's `encoding/json` does: field names match in any case, and null is the zero value.

use std::collections::BTreeMap;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{
    DeserializeOwned, Deserializer, Error as _, IgnoredAny, IntoDeserializer, MapAccess, SeqAccess,
    Visitor,
};
use serde_json::Error;
use serde_json::value::RawValue;

/// The most items in one array or object. A parsed item takes many times the memory of its text.
const MAX_ITEMS: usize = 1 << 14;

pub(crate) fn from_slice<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    caravel_host::blocking_if_large(bytes.len(), || {
        let text = String::from_utf8_lossy(bytes);
        T::deserialize(Lenient(serde_json::from_str(&text)?))
    })
}

/// A JSON value that is parsed lazily, so that unused fields take no memory.
struct Lenient<'de>(&'de RawValue);

impl<'de> Lenient<'de> {
    fn parse<T: serde::Deserialize<'de> + Default>(self) -> Result<T, Error> {
        Ok(serde_json::from_str::<Option<T>>(self.0.get())?.unwrap_or_default())
    }

    /// Fails for an array or object with too many items. It counts them without storing them.
    fn bounded(self) -> Result<Self, Error> {
        // A text of at most `MAX_ITEMS` bytes cannot have too many items.
        if self.0.get().len() > MAX_ITEMS && self.0.deserialize_any(Count)? > MAX_ITEMS {
            return Err(Error::custom(format!(
                "an array or object has more than {MAX_ITEMS} items"
            )));
        }
        Ok(self)
    }

    fn is_null(&self) -> bool {
        self.0.get() == "null"
    }
}

struct Count;

impl<'de> Visitor<'de> for Count {
    type Value = usize;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("an array or an object")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<usize, A::Error> {
        let mut count = 0;
        while items.next_element::<IgnoredAny>()?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<usize, A::Error> {
        let mut count = 0;
        while members.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {
            count += 1;
        }
        Ok(count)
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
        let items: Vec<&RawValue> = self.bounded()?.parse()?;
        visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(Lenient)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let members: BTreeMap<String, &RawValue> = self.bounded()?.parse()?;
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
        let members: BTreeMap<String, &RawValue> = self.bounded()?.parse()?;
        let present = fields.iter().filter_map(|field| {
            let in_any_case = || {
                members
                    .iter()
                    .find(|(key, _)| key.eq_ignore_ascii_case(field))
            };
            let (_, value) = members.get_key_value(*field).or_else(in_any_case)?;
            let value = Lenient(value);
            // A null field is treated as absent.
            if value.is_null() {
                None
            } else {
                Some((*field, value))
            }
        });
        visitor.visit_map(MapDeserializer::new(present))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrays_and_objects_are_bounded() {
        for (count, is_read) in [(MAX_ITEMS, true), (MAX_ITEMS + 1, false)] {
            let array = serde_json::to_vec(&vec![0; count]).unwrap();
            let object = BTreeMap::from_iter((0..count).map(|key| (key.to_string(), 0)));
            let object = serde_json::to_vec(&object).unwrap();
            assert_eq!(from_slice::<Vec<u8>>(&array).is_ok(), is_read);
            assert_eq!(from_slice::<BTreeMap<String, u8>>(&object).is_ok(), is_read);
        }
    }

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
