//! Reads a YAML configuration file, and reports all its bad keys and values at once, each with
//! its line number.
//!
//! The file is read twice. The first pass compares it with a [`Shape`], and collects the problems.
//! If there are none, the second pass deserializes the file.
//!
//! The first pass is a serde visitor, `Walk`, which descends through the YAML and the shape
//! together. Each level prefixes the problems of its children with their key or index:
//!
//! ```text
//! mirrors:
//!   a.io:
//!     endpont: []      reported as "mirrors.a.io.endpont: unknown key ..."
//! ```

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use serde::de::{
    self, Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, IgnoredAny, MapAccess,
    SeqAccess, Visitor,
};

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("read {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} is not valid: {}", problems.join("; "))]
    Invalid {
        path: PathBuf,
        problems: Vec<String>,
    },
}

/// Validates a key or a string value. The error describes the problem.
pub(crate) type Check = fn(&str) -> Result<(), String>;

/// The schema of a part of the file. Null is allowed anywhere.
pub(crate) enum Shape {
    /// A mapping with these known keys.
    Fields(&'static [(&'static str, Shape)]),
    /// A mapping with any keys that pass the check.
    Map(Check, &'static Shape),
    List(&'static Shape),
    String(Check),
    Bool,
}

pub(crate) const ACCEPT_ALL: Check = |_| Ok(());
pub(crate) const ANY_STRING: Shape = Shape::String(ACCEPT_ALL);

pub(crate) trait Schema: DeserializeOwned {
    const SHAPE: Shape;
}

pub(crate) fn load<T: Schema>(path: &Path) -> Result<T, ConfigError> {
    let text = caravel_yaml::read_file(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    parse(&text).map_err(|problems| ConfigError::Invalid {
        path: path.to_owned(),
        problems,
    })
}

pub(crate) fn parse<T: Schema>(text: &str) -> Result<T, Vec<String>> {
    let as_problems = |error: caravel_yaml::Error| vec![error.to_string()];
    let Problems::<T>(problems, _) = caravel_yaml::from_str(text).map_err(as_problems)?;
    if !problems.is_empty() {
        return Err(problems);
    }
    caravel_yaml::from_str(text).map_err(as_problems)
}

/// The result of the first pass: the ways in which the file differs from `T::SHAPE`.
struct Problems<T>(Vec<String>, PhantomData<T>);

impl<'de, T: Schema> Deserialize<'de> for Problems<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(
            Walk(&T::SHAPE).deserialize(deserializer)?,
            PhantomData,
        ))
    }
}

/// Collects the problems below one YAML node. The YAML reader adds the position to each error, and
/// can continue with the next entry after an error.
struct Walk<'a>(&'a Shape);

impl<'de> DeserializeSeed<'de> for Walk<'_> {
    type Value = Vec<String>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Vec<String>, D::Error> {
        match self.0 {
            Shape::Fields(_) | Shape::Map(..) => deserializer.deserialize_map(self),
            Shape::List(_) => deserializer.deserialize_seq(self),
            Shape::Bool => bool::deserialize(deserializer).map(|_| Vec::new()),
            Shape::String(check) => check(&String::deserialize(deserializer)?)
                .map(|()| Vec::new())
                .map_err(de::Error::custom),
        }
    }
}

impl<'de> Visitor<'de> for Walk<'_> {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self.0, Shape::List(_)) {
            "a list"
        } else {
            "lines of KEY: VALUE"
        })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<String>, A::Error> {
        let Shape::List(item) = self.0 else {
            return Err(de::Error::invalid_type(de::Unexpected::Seq, &self));
        };
        let mut problems = Vec::new();
        for position in 0.. {
            match items.next_element_seed(Walk(item)) {
                Ok(None) => break,
                Ok(Some(nested)) => problems.extend(
                    nested
                        .iter()
                        .map(|problem| with_parent(&format!("[{position}]"), problem)),
                ),
                Err(error) => problems.push(error.to_string()),
            }
        }
        Ok(problems)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Vec<String>, A::Error> {
        if matches!(self.0, Shape::List(_)) {
            return Err(de::Error::invalid_type(de::Unexpected::Map, &self));
        }
        let mut problems = Vec::new();
        loop {
            match entries.next_key_seed(Key(self.0)) {
                Ok(None) => return Ok(problems),
                // The key is valid, so check its value. `Ok` has the problems inside that value,
                // and `Err` means that the value itself is wrong.
                Ok(Some((key, shape))) => match entries.next_value_seed(Walk(shape)) {
                    Ok(nested) => {
                        problems.extend(nested.iter().map(|problem| with_parent(&key, problem)))
                    }
                    Err(error) => problems.push(error.to_string()),
                },
                // The key is invalid, so report it and skip its value.
                Err(error) => {
                    problems.push(error.to_string());
                    entries.next_value::<IgnoredAny>()?;
                }
            }
        }
    }
}

/// Prefixes `problem` with the key or list index `step`, to build a path such as `mirrors.a[0]`.
fn with_parent(step: &str, problem: &str) -> String {
    format!(
        "{step}{}{problem}",
        if problem.starts_with('[') { "" } else { "." }
    )
}

/// Reads a key of a mapping, and returns it with the shape of its value.
struct Key<'a>(&'a Shape);

impl<'de> DeserializeSeed<'de> for Key<'_> {
    type Value = (String, &'static Shape);

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        let key = String::deserialize(deserializer)?;
        let shape = match *self.0 {
            Shape::Map(check, shape) => check(&key).map(|()| shape),
            Shape::Fields(fields) => fields
                .iter()
                .find(|(name, _)| *name == key)
                .map(|(_, shape)| shape)
                .ok_or_else(|| {
                    let known: Vec<_> = fields.iter().map(|(name, _)| *name).collect();
                    format!("unknown key (known: {})", known.join(", "))
                }),
            _ => Err("unexpected key".into()),
        };
        match shape {
            Ok(shape) => Ok((key, shape)),
            Err(why) => Err(de::Error::custom(format_args!("{key}: {why}"))),
        }
    }
}
