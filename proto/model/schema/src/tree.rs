//! The type tree: the fields that a value may have, and how its lists and maps merge.
//!
//! A [`Schema`] stores its types in one vector of [`Shape`]s, which refer to each other by index.
//! Callers navigate it with [`TypeRef`].
//!
//! The schema of the built-in types is built once, from the OpenAPI definitions of `k8s-openapi`
//! and from `Facts`, a table of each field's patch strategy, list type and map type. Each custom
//! resource has its own schema, from a `Builder`.

use std::collections::HashMap;
use std::sync::OnceLock;

use serde_json::{Map, Value};

use crate::facts::Facts;

/// All types of one API, addressed by definition (`io.k8s.api.apps.v1.Deployment`).
pub struct Schema {
    /// The types. Each is a node of the type tree, and its `id` is its index here.
    nodes: Vec<Shape>,
    by_definition: HashMap<Box<str>, u32>,
    granular_copies: Vec<GranularCopy>,
}

/// A field with the map type `granular` overrides the atomicity of its struct type, so the field
/// gets a non-atomic copy of that type. Both types are given by their index.
#[derive(Clone, Copy)]
struct GranularCopy {
    copy: u32,
    original: u32,
}

/// One type in a [`Schema`]. Cheap to copy.
#[derive(Clone, Copy)]
pub struct TypeRef<'a> {
    schema: &'a Schema,
    id: u32,
}

/// The structure of a type. Other types are referred to by their index in the [`Schema`].
#[derive(Debug)]
pub enum Shape {
    /// An object with declared fields, sorted by name. If `atomic`, it is merged and owned as a
    /// whole. If `open`, it may have undeclared fields too.
    Struct {
        fields: Vec<Field>,
        atomic: bool,
        open: bool,
    },
    /// An object with arbitrary keys and values of one type.
    Map { value: u32, atomic: bool },
    /// A list.
    List { item: u32, kind: ListKind },
    /// A string, number or boolean.
    Scalar(Scalar),
    /// Any value. If `atomic`, it is merged and owned as a whole; otherwise its maps merge by key,
    /// and its lists are replaced, as in upstream's "deduced" type.
    Untyped { atomic: bool },
    /// A reference to a type of the built-in schema, by its index there.
    BuiltIn(u32),
}

/// The type of a scalar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scalar {
    String,
    /// A base64 string.
    Bytes,
    Number,
    Boolean,
    Quantity,
    IntOrString,
}

impl Scalar {
    fn of(schema: &Value) -> Scalar {
        match (schema["type"].as_str(), schema["format"].as_str()) {
            (Some("string"), Some("byte")) => Scalar::Bytes,
            (Some("string"), _) => Scalar::String,
            (Some("integer" | "number"), _) => Scalar::Number,
            (Some("boolean"), _) => Scalar::Boolean,
            _ => Scalar::IntOrString,
        }
    }
}

/// How a list merges (`x-kubernetes-list-type`).
#[derive(Debug)]
pub enum ListKind {
    Atomic,
    Set,
    Map(Vec<ListKey>),
}

/// One key of a list of maps.
#[derive(Debug)]
pub struct ListKey {
    pub name: Box<str>,
    pub default: Option<Value>,
}

/// One field of a struct, with its strategy for strategic merge patch.
#[derive(Clone, Debug)]
pub struct Field {
    pub name: Box<str>,
    pub required: bool,
    /// Whether the patch strategy includes `merge`.
    pub merge: bool,
    /// Whether the patch strategy is `replace`.
    pub replace: bool,
    pub merge_key: Box<str>,
    ty: u32,
}

impl Field {
    /// Creates a field without a patch strategy.
    pub(crate) fn plain(name: &str, required: bool, ty: u32) -> Field {
        Field {
            name: name.into(),
            required,
            merge: false,
            replace: false,
            merge_key: "".into(),
            ty,
        }
    }
}

// Every schema starts with these three nodes.
const UNTYPED: u32 = 0;
const UNTYPED_ATOMIC: u32 = 1;
const STRING: u32 = 2;

/// Definitions with arbitrary content, which is owned as a whole.
const OPAQUE: &[&str] = &[
    "io.k8s.apimachinery.pkg.runtime.RawExtension",
    "io.k8s.apimachinery.pkg.apis.meta.v1.FieldsV1",
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSON",
];

/// Builds the schema of a custom resource.
pub(crate) struct Builder(Schema);

impl Default for Builder {
    fn default() -> Self {
        // These are `UNTYPED`, `UNTYPED_ATOMIC`, `STRING`, `META`, and a placeholder for `ROOT`.
        let nodes = vec![
            Shape::Untyped { atomic: false },
            Shape::Untyped { atomic: true },
            Shape::Scalar(Scalar::String),
            Shape::BuiltIn(Schema::get().of(OBJECT_META).id),
            Shape::Scalar(Scalar::String),
        ];
        Builder(Schema {
            nodes,
            by_definition: HashMap::new(),
            granular_copies: Vec::new(),
        })
    }
}

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
// The schema of a custom resource continues with these two nodes: ObjectMeta and the root type.
const META: u32 = 3;
const ROOT: u32 = 4;

impl Builder {
    /// Returns the index of a type. Strings and untyped values reuse the initial nodes.
    pub(crate) fn push(&mut self, shape: Shape) -> u32 {
        match shape {
            Shape::Scalar(Scalar::String) => STRING,
            Shape::Untyped { atomic } => self.untyped(atomic),
            shape => self.0.push(shape),
        }
    }

    pub(crate) fn untyped(&self, atomic: bool) -> u32 {
        if atomic { UNTYPED_ATOMIC } else { UNTYPED }
    }

    pub(crate) fn string(&self) -> u32 {
        STRING
    }

    pub(crate) fn object_meta(&self) -> u32 {
        META
    }

    pub(crate) fn finish(mut self, root: Shape) -> Schema {
        self.0.nodes[ROOT as usize] = root;
        self.0.nodes.shrink_to_fit();
        self.0
    }
}

impl Schema {
    /// Returns the root type of a custom resource's schema.
    pub fn root(&self) -> TypeRef<'_> {
        TypeRef {
            schema: self,
            id: ROOT,
        }
    }

    /// The built-in types.
    pub fn get() -> &'static Schema {
        static SCHEMA: OnceLock<Schema> = OnceLock::new();
        SCHEMA.get_or_init(|| Schema::build(&crate::definitions::read(), &Facts::read()))
    }

    /// Returns the type of a definition, or the untyped type if the name is unknown.
    pub fn of(&self, definition: &str) -> TypeRef<'_> {
        TypeRef {
            schema: self,
            id: self
                .by_definition
                .get(definition)
                .copied()
                .unwrap_or(UNTYPED),
        }
    }

    /// Returns the definition's name for each index in `nodes`, or `None` for an unnamed type.
    /// The list ends with the last named type.
    pub(crate) fn definitions(&self) -> Vec<Option<&str>> {
        let mut names = vec![None; self.nodes.len()];
        for (name, id) in &self.by_definition {
            names[*id as usize] = Some(&**name);
        }
        let trailing_unnamed = names.iter().rev().take_while(|name| name.is_none()).count();
        names.truncate(names.len() - trailing_unnamed);
        names
    }

    /// A type that accepts anything, for custom resources without a schema.
    pub fn untyped() -> TypeRef<'static> {
        TypeRef {
            schema: Schema::get(),
            id: UNTYPED,
        }
    }

    /// How many fields the largest type has.
    #[cfg(test)]
    pub(crate) fn max_field_count(&self) -> usize {
        let fields = |shape: &Shape| {
            if let Shape::Struct { fields, .. } = shape {
                fields.len()
            } else {
                0
            }
        };
        self.nodes.iter().map(fields).max().unwrap_or(0)
    }

    /// Builds the built-in schema.
    fn build(definitions: &Map<String, Value>, facts: &Facts) -> Schema {
        let mut schema = Schema {
            nodes: vec![
                Shape::Untyped { atomic: false },
                Shape::Untyped { atomic: true },
                Shape::Scalar(Scalar::String),
            ],
            by_definition: HashMap::with_capacity(definitions.len()),
            granular_copies: Vec::new(),
        };
        // Reserve an index for each definition first, so that definitions can refer to each other.
        for name in definitions.keys() {
            let placeholder = Shape::Scalar(Scalar::String);
            let id = schema.push(placeholder);
            schema.by_definition.insert(name.as_str().into(), id);
        }
        for (name, definition) in definitions {
            let shape = schema.shape_of_definition(name, definition, facts);
            let id = schema.by_definition[name.as_str()] as usize;
            schema.nodes[id] = shape;
        }
        // Fill in the non-atomic copies last, because their originals are complete only now.
        for &GranularCopy { copy, original } in &schema.granular_copies {
            if let Shape::Struct { fields, .. } = &schema.nodes[original as usize] {
                let fields = fields.clone();
                schema.nodes[copy as usize] = Shape::Struct {
                    fields,
                    atomic: false,
                    open: false,
                };
            }
        }
        schema.nodes.shrink_to_fit();
        schema
    }

    fn push(&mut self, shape: Shape) -> u32 {
        self.nodes.push(shape);
        (self.nodes.len() - 1) as u32
    }

    fn shape_of_definition(&mut self, name: &str, definition: &Value, facts: &Facts) -> Shape {
        if OPAQUE.contains(&name) {
            return Shape::Untyped { atomic: true };
        }
        // These types are unions, which a `Shape` cannot express.
        if name.ends_with(".JSONSchemaPropsOrArray")
            || name.ends_with(".JSONSchemaPropsOrBool")
            || name.ends_with(".JSONSchemaPropsOrStringArray")
        {
            return Shape::Untyped { atomic: false };
        }
        let Some(properties) = definition.get("properties").and_then(Value::as_object) else {
            return match definition.get("type").and_then(Value::as_str) {
                Some("object") => Shape::Struct {
                    fields: Vec::new(),
                    atomic: false,
                    open: false,
                },
                _ if name.ends_with(".Quantity") => Shape::Scalar(Scalar::Quantity),
                _ => Shape::Scalar(Scalar::of(definition)),
            };
        };
        let required: Vec<&str> = definition
            .get("required")
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        let mut fields: Vec<Field> = properties
            .iter()
            .map(|(field, property)| {
                let fact = facts.of(name, field);
                Field {
                    name: field.as_str().into(),
                    required: required.contains(&field.as_str()),
                    merge: fact
                        .patch_strategy
                        .split(',')
                        .any(|strategy| strategy == "merge"),
                    replace: fact.patch_strategy == "replace",
                    merge_key: fact.patch_merge_key.into(),
                    ty: self.add_field_type(name, field, property, facts),
                }
            })
            .collect();
        fields.sort_by(|a, b| a.name.cmp(&b.name));
        Shape::Struct {
            fields,
            // The field name `.` stands for the struct itself.
            atomic: facts.of(name, ".").map_type == "atomic",
            open: false,
        }
    }

    /// Returns the index of the type of a list's items or a map's values, which have no facts.
    fn add_element_type(&mut self, element: &Value, facts: &Facts) -> u32 {
        let (no_definition, no_field) = ("", "");
        self.add_field_type(no_definition, no_field, element, facts)
    }

    /// Returns the index of a field's type, and adds that type if necessary. `property` is the
    /// field's OpenAPI schema.
    fn add_field_type(
        &mut self,
        definition_name: &str,
        field: &str,
        property: &Value,
        facts: &Facts,
    ) -> u32 {
        let fact = facts.of(definition_name, field);
        if let Some(name) = reference(property) {
            let id = self.by_definition.get(name).copied().unwrap_or(UNTYPED);
            // A field may override its type's atomicity.
            return match fact.map_type {
                "atomic" => UNTYPED_ATOMIC,
                "granular" => {
                    // This is a placeholder, which `build` replaces with the copy.
                    let copy = self.push(Shape::Untyped { atomic: false });
                    self.granular_copies
                        .push(GranularCopy { copy, original: id });
                    copy
                }
                _ => id,
            };
        }
        match property.get("type").and_then(Value::as_str) {
            Some("array") => {
                let item = property
                    .get("items")
                    .map_or(UNTYPED, |items| self.add_element_type(items, facts));
                let kind = match fact.list_type {
                    "set" => ListKind::Set,
                    "map" => ListKind::Map(self.list_keys(property, fact.list_map_keys, facts)),
                    _ => ListKind::Atomic,
                };
                self.push(Shape::List { item, kind })
            }
            Some("object") => match property.get("additionalProperties") {
                Some(values) => {
                    let value = self.add_element_type(values, facts);
                    self.push(Shape::Map {
                        value,
                        atomic: fact.map_type == "atomic",
                    })
                }
                None => UNTYPED,
            },
            // A schema without a `type` allows any value, unless it is an int-or-string.
            None if property.get("x-kubernetes-int-or-string").is_none() => UNTYPED,
            _ => match Scalar::of(property) {
                Scalar::String => STRING,
                other => self.push(Shape::Scalar(other)),
            },
        }
    }

    /// Parses the comma-separated keys of a `map` list, and finds their defaults in the item type.
    fn list_keys(&self, list: &Value, keys: &str, facts: &Facts) -> Vec<ListKey> {
        let item = list.get("items").and_then(reference).unwrap_or("");
        keys.split(',')
            .map(|key| {
                let default = facts.of(item, key).default;
                ListKey {
                    name: key.into(),
                    default: (!default.is_empty()).then(|| Value::from(default)),
                }
            })
            .collect()
    }
}

/// The definition a property refers to.
pub(crate) fn reference(property: &Value) -> Option<&str> {
    let direct = property.get("$ref").and_then(Value::as_str);
    let wrapped = || property.get("allOf")?.get(0)?.get("$ref")?.as_str();
    direct.or_else(wrapped)?.rsplit('/').next()
}

impl<'a> TypeRef<'a> {
    pub fn shape(self) -> &'a Shape {
        &self.schema.nodes[self.id as usize]
    }

    /// Returns the type's index in the built-in schema, or `None` for a type of another schema. A
    /// granular copy has the index of its original.
    pub(crate) fn built_in_index(self) -> Option<usize> {
        let copies = &self.schema.granular_copies;
        let id = match copies.iter().find(|granular| granular.copy == self.id) {
            Some(granular) => granular.original,
            None => self.id,
        };
        std::ptr::eq(self.schema, Schema::get()).then_some(id as usize)
    }

    /// The type at an index found inside a [`Shape`].
    pub(crate) fn at(self, id: u32) -> TypeRef<'a> {
        match self.schema.nodes[id as usize] {
            Shape::BuiltIn(id) => TypeRef {
                schema: Schema::get(),
                id,
            },
            _ => TypeRef {
                schema: self.schema,
                id,
            },
        }
    }

    /// The type of one of this struct's fields.
    pub fn field_type(self, field: &Field) -> TypeRef<'a> {
        self.at(field.ty)
    }

    /// A struct's field by name.
    pub fn field(self, name: &str) -> Option<&'a Field> {
        match self.shape() {
            Shape::Struct { fields, .. } => fields
                .binary_search_by(|field| (*field.name).cmp(name))
                .ok()
                .map(|index| &fields[index]),
            _ => None,
        }
    }

    /// Returns the type of an object's member, or `None` if this type does not allow `key`.
    pub fn child(self, key: &str) -> Option<TypeRef<'a>> {
        match self.shape() {
            Shape::Struct { .. } => self.field(key).map(|field| self.at(field.ty)),
            Shape::Map { value, .. } => Some(self.at(*value)),
            Shape::Untyped { .. } => Some(self),
            Shape::List { .. } | Shape::Scalar(_) | Shape::BuiltIn(_) => None,
        }
    }

    /// As [`Self::child`], but a key that the type does not declare may hold anything.
    pub(crate) fn child_or_untyped(self, key: &str) -> TypeRef<'a> {
        self.child(key).unwrap_or_else(|| Schema::untyped())
    }

    /// The type of a list's items.
    pub fn item(self) -> TypeRef<'a> {
        match self.shape() {
            Shape::List { item, .. } => self.at(*item),
            _ => self.at(UNTYPED),
        }
    }

    /// Returns how a list merges. Any other type is atomic.
    pub fn list_kind(self) -> &'a ListKind {
        match self.shape() {
            Shape::List { kind, .. } => kind,
            _ => &ListKind::Atomic,
        }
    }
}
