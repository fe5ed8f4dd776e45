//! Converts a CRD's structural schema ([`Structural`]) to a type tree ([`Schema`]), which field
//! ownership and server-side apply use. Each node of the tree is a [`Shape`]. It records the
//! declared fields, and how a list or a map is merged. An *open* struct also keeps unknown fields.

use super::{Additional, List, META_FIELDS, Structural, Type};
use crate::tree::{Builder, Field, ListKey, ListKind, Scalar, Schema, Shape};

impl Structural {
    /// Builds the type tree for objects of this schema. `preserve_unknown` is the CRD's
    /// `preserveUnknownFields`.
    pub fn shapes(&self, preserve_unknown: bool) -> Schema {
        let mut types = Builder::default();
        let mut root = self.shape(&mut types, true);
        if let Shape::Struct { open, .. } = &mut root {
            *open |= preserve_unknown;
        }
        types.finish(root)
    }

    /// `is_resource` is true for the root of an object, which has `apiVersion`, `kind` and
    /// `metadata`.
    fn shape(&self, types: &mut Builder, is_resource: bool) -> Shape {
        if self.int_or_string {
            return Shape::Scalar(Scalar::IntOrString);
        }
        match self.kind {
            Type::Array => {
                let item = match &self.items {
                    Some(items) => items.add_to(types),
                    // Items without a schema have any type, and are not atomic.
                    None => types.untyped(false),
                };
                let kind = match &self.list {
                    List::Atomic => ListKind::Atomic,
                    List::Set => ListKind::Set,
                    List::Map(keys) => ListKind::Map(
                        keys.iter()
                            .map(|key| ListKey {
                                name: key.clone(),
                                default: self.default_of_key(key),
                            })
                            .collect(),
                    ),
                };
                Shape::List { item, kind }
            }
            Type::String => Shape::Scalar(Scalar::String),
            Type::Integer | Type::Number => Shape::Scalar(Scalar::Number),
            Type::Boolean => Shape::Scalar(Scalar::Boolean),
            Type::Object | Type::Any => {
                if let (Some(Additional::Of(values)), true) =
                    (&self.additional, self.properties.is_empty())
                {
                    let value = values.add_to(types);
                    return Shape::Map {
                        value,
                        atomic: self.atomic,
                    };
                }
                // `preserve` is `x-kubernetes-preserve-unknown-fields`, and `embedded` is
                // `x-kubernetes-embedded-resource`.
                let open = self.preserve || matches!(self.additional, Some(Additional::Any(true)));
                let is_resource = is_resource || self.embedded;
                if self.properties.is_empty() && open && !is_resource {
                    return Shape::Untyped {
                        atomic: self.atomic,
                    };
                }
                let mut fields: Vec<Field> = self
                    .properties
                    .iter()
                    .filter(|(name, _)| !(is_resource && META_FIELDS.contains(&&***name)))
                    .map(|(name, property)| {
                        let ty = property.add_to(types);
                        Field::plain(name, self.requires(name), ty)
                    })
                    .collect();
                if is_resource {
                    // The second argument says whether the field is required.
                    fields.extend([
                        Field::plain("apiVersion", false, types.string()),
                        Field::plain("kind", false, types.string()),
                        Field::plain("metadata", false, types.object_meta()),
                    ]);
                    fields.sort_by(|a, b| a.name.cmp(&b.name));
                }
                Shape::Struct {
                    fields,
                    atomic: self.atomic,
                    open,
                }
            }
        }
    }

    /// Adds this schema's type to the tree, and returns its index there.
    fn add_to(&self, types: &mut Builder) -> u32 {
        let shape = self.shape(types, false);
        types.push(shape)
    }

    fn requires(&self, name: &str) -> bool {
        self.limits
            .as_ref()
            .is_some_and(|limits| limits.required.iter().any(|required| **required == *name))
    }

    fn default_of_key(&self, key: &str) -> Option<serde_json::Value> {
        let item = self.items.as_ref()?;
        item.properties.get(key)?.default.clone()
    }
}
