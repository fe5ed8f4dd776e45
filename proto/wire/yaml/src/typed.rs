//! Deserializes a YAML configuration file into a Rust type, whose fields decide how each scalar is
//! read.
//!
//! For example, the scalar `no` is false in a boolean field and "no" in a string field. `0644` is
//! 420 in a numeric field and "0644" in a string field. Such a scalar is *ambiguous*. In an untyped
//! field, such as a `serde_json::Value`, it stays a string, as in earlier releases. A null is read
//! as the zero value of the field's type. Errors name the field and the line.

use std::collections::HashSet;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{
    self, Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer as _,
    MapAccess, SeqAccess, Visitor,
};

use crate::error::Error;
use crate::scalar::{Scalar, is_ambiguous};
use crate::tree::{Kind, Node, Tree};

/// Reads a file of one document. An empty file is an empty mapping or list.
pub fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    let (tree, root) = Tree::of_configuration(text)?;
    let node = root.unwrap_or(Node::NULL);
    T::deserialize(Reader { tree: &tree, node }).map_err(|error| error.at(node.position))
}

/// The deserializer of one node of the parsed document. Most `deserialize_*` methods handle null
/// and the type that they expect. They pass any other node to `resolved`, so that the visitor can
/// accept it or report the wrong type.
#[derive(Clone, Copy)]
struct Reader<'a, 'input> {
    tree: &'a Tree<'input>,
    node: Node,
}

impl Reader<'_, '_> {
    /// Deserializes a child `node`, and adds its position to an error.
    fn read<'de, S: DeserializeSeed<'de>>(self, node: Node, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(Reader { node, ..self })
            .map_err(|error| error.at(node.position))
    }

    fn number<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.tree.is_null(self.node) {
            true => visitor.visit_u64(0),
            false => self.resolved(visitor),
        }
    }

    /// Visits the node with the type that YAML itself gives it, whatever the field expects.
    fn resolved<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.tree.value(self.node) {
            Some(Scalar::Null) => visitor.visit_unit(),
            Some(Scalar::Bool(value)) => visitor.visit_bool(value),
            Some(Scalar::Int(value)) => match u64::try_from(value) {
                Ok(value) => visitor.visit_u64(value),
                Err(_) => visitor.visit_i64(value as i64),
            },
            Some(Scalar::Float(value)) => visitor.visit_f64(value),
            Some(Scalar::String(text)) => visitor.visit_str(text),
            // The node is not a scalar.
            None if self.node.kind == Kind::Sequence => self.deserialize_seq(visitor),
            None => self.deserialize_map(visitor),
        }
    }
}

/// Implements each listed method as a call of the method before the colon.
macro_rules! forward {
    ($to:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.$to(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Reader<'_, '_> {
    type Error = Error;

    forward!(number: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_f32 deserialize_f64);
    forward!(deserialize_str: deserialize_string deserialize_char deserialize_identifier);
    serde::forward_to_deserialize_any!(bytes byte_buf unit unit_struct tuple tuple_struct ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.tree.text(self.node) {
            Some(text) if is_ambiguous(text) => visitor.visit_str(text),
            _ => self.resolved(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.tree.is_null(self.node) {
            true => visitor.visit_bool(false),
            false => self.resolved(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.tree.text(self.node) {
            _ if self.tree.is_null(self.node) => visitor.visit_str(""),
            Some(text) => visitor.visit_str(text),
            None => self.resolved(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.tree.is_null(self.node) {
            return visitor.visit_none();
        }
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.node.kind != Kind::Sequence && !self.tree.is_null(self.node) {
            return self.resolved(visitor);
        }
        // A null has no children, and so is read as an empty list.
        visitor.visit_seq(Items {
            list: self,
            next_index: 0,
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.node.kind == Kind::Sequence {
            return Err(de::Error::invalid_type(de::Unexpected::Seq, &visitor));
        }
        if self.node.kind != Kind::Mapping && !self.tree.is_null(self.node) {
            return self.resolved(visitor);
        }
        let mut entries = Vec::new();
        let has_merge_key = self.tree.entries(self.node, &mut entries)?;
        // `Members` pops the entries from the end.
        entries.reverse();
        // The entries that a merge key (`<<`) brings in may be overridden, so keep only the last
        // entry of each key. Without a merge key, the Rust type decides whether a key may repeat.
        if has_merge_key {
            let mut seen = HashSet::new();
            entries.retain(|[key, _]| seen.insert(self.tree.text(*key)));
        }
        visitor.visit_map(Members {
            mapping: self,
            remaining: entries,
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.tree.text(self.node) {
            Some(variant) => visitor.visit_enum(variant.into_deserializer()),
            None => self.resolved(visitor),
        }
    }
}

/// A sequence and the index of its next item.
struct Items<'a, 'input> {
    list: Reader<'a, 'input>,
    next_index: usize,
}

impl<'de> SeqAccess<'de> for Items<'_, '_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let list = self.list;
        let index = self.next_index;
        self.next_index += 1;
        let item = list.tree.children(list.node).get(index);
        item.map(|item| list.read(*item, seed))
            .transpose()
            .map_err(|error| error.prepend_path(&format!("[{index}]")))
    }
}

/// A mapping and its remaining entries, in reverse order.
struct Members<'a, 'input> {
    mapping: Reader<'a, 'input>,
    remaining: Vec<[Node; 2]>,
}

impl<'de> MapAccess<'de> for Members<'_, '_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let entry = self.remaining.last();
        entry
            .map(|[key, _]| self.mapping.read(*key, seed))
            .transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let [key, value] = self
            .remaining
            .pop()
            .ok_or_else(|| Error::new("value without key"))?;
        let key = self.mapping.tree.text(key).unwrap_or_default();
        self.mapping
            .read(value, seed)
            .map_err(|error| error.prepend_path(key))
    }
}

/// A mapping whose entries keep the order that they have in the file. A key that repeats is an
/// error.
#[derive(Clone, Debug, PartialEq)]
pub struct Entries<T>(pub Vec<(String, T)>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Entries<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct InOrder<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for InOrder<T> {
            type Value = Entries<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("lines of KEY: VALUE")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Entries<T>, A::Error> {
                let (mut entries, mut seen) = (Vec::new(), HashSet::new());
                while let Some((key, value)) = map.next_entry::<String, T>()? {
                    if !seen.insert(key.clone()) {
                        return Err(de::Error::custom(format_args!("duplicate key {key:?}")));
                    }
                    entries.push((key, value));
                }
                Ok(Entries(entries))
            }
        }
        deserializer.deserialize_map(InOrder(PhantomData))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn null_is_the_zero_value() {
        type All = (Vec<String>, Vec<bool>, Vec<i32>, Vec<f64>);
        let read: All = super::from_str("[[null, ~, 'null'], [null], [~], [null]]").unwrap();
        assert_eq!(read.0, ["", "", "null"]);
        assert_eq!((read.1, read.2, read.3), (vec![false], vec![0], vec![0.0]));
    }
}
