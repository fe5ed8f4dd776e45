//! Converts a CRD's structural schema ([`Structural`]) to a type tree ([`Schema`]), which field
//! ownership and server-side apply use. Each node of the tree is a [`Shape`]. It records the
//! declared fields, and how a list or a map is merged.

use super::{Additional, List, META_FIELDS, Structural, Type};
use crate::tree::{Builder, Field, ListKey, ListKind, Scalar, Schema, Shape};

impl Structural {
    /// Builds the type tree for objects of this schema. `preserve_unknown` is the CRD's
    /// `preserveUnknownFields`.
    pub fn shapes(&self, preserve_unknown: bool) -> Schema {
        let mut types = Builder::default();
        let is_resource = true;
        let mut root = self.shape(&mut types, is_resource);
        if preserve_unknown && let Shape::Struct { open, .. } = &mut root {
            *open = true;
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
            Type::Array => self.list_shape(types),
            Type::String => Shape::Scalar(Scalar::String),
            Type::Integer | Type::Number => Shape::Scalar(Scalar::Number),
            Type::Boolean => Shape::Scalar(Scalar::Boolean),
            // `embedded` is `x-kubernetes-embedded-resource`.
            Type::Object | Type::Any => self.object_shape(types, is_resource || self.embedded),
        }
    }

    fn list_shape(&self, types: &mut Builder) -> Shape {
        let item = match &self.items {
            Some(items) => items.add_to(types),
            None => {
                let atomic = false;
                types.untyped(atomic)
            }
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

    fn object_shape(&self, types: &mut Builder, is_resource: bool) -> Shape {
        let atomic = self.atomic;
        if self.properties.is_empty()
            && let Some(Additional::Of(values)) = &self.additional
        {
            let value = values.add_to(types);
            return Shape::Map { value, atomic };
        }
        // An open struct keeps unknown fields. `preserve` is
        // `x-kubernetes-preserve-unknown-fields`.
        let open = self.preserve || matches!(self.additional, Some(Additional::Any(true)));
        if self.properties.is_empty() && open && !is_resource {
            return Shape::Untyped { atomic };
        }
        Shape::Struct {
            fields: self.struct_fields(types, is_resource),
            atomic,
            open,
        }
    }

    /// The fields, sorted by name. A resource always has the standard `apiVersion`, `kind` and
    /// `metadata`, whatever its schema says about them.
    fn struct_fields(&self, types: &mut Builder, is_resource: bool) -> Vec<Field> {
        let mut fields = Vec::new();
        for (name, property) in &self.properties {
            let name: &str = name;
            if is_resource && META_FIELDS.contains(&name) {
                continue;
            }
            let ty = property.add_to(types);
            fields.push(Field::plain(name, self.requires(name), ty));
        }
        if is_resource {
            let required = false;
            fields.extend([
                Field::plain("apiVersion", required, types.string()),
                Field::plain("kind", required, types.string()),
                Field::plain("metadata", required, types.object_meta()),
            ]);
            fields.sort_by(|a, b| a.name.cmp(&b.name));
        }
        fields
    }

    /// Adds this schema's type to the tree, and returns its index there.
    fn add_to(&self, types: &mut Builder) -> u32 {
        let is_resource = false;
        let shape = self.shape(types, is_resource);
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
