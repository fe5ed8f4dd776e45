//! Converts a structural schema to a CEL type, and JSON to CEL values of that type.
//!
//! Follows `k8s.io/apiserver/pkg/cel/common` (`schemas.go`, `values.go`).

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use caravel_cel::{ListKind, Type as CelType, Value as CelValue};
use serde_json::Value;

use super::{Additional, List, Structural, Type};

/// The maximum size of a request. Cost estimates use it where the schema sets no limit.
const MAX_REQUEST_BYTES: u64 = 3 << 20;
/// The metadata fields that rules can always read.
const METADATA_FIELDS: [&str; 2] = ["name", "generateName"];

impl Structural {
    /// The schema of a list's items or a map's values.
    pub fn element(&self) -> Option<&Structural> {
        match &self.additional {
            Some(Additional::Of(values)) => Some(values),
            _ => self.items.as_deref(),
        }
    }

    /// `maxItems`, `maxProperties` or `maxLength`, whichever applies.
    pub fn max_size(&self) -> Option<u64> {
        let limits = self.limits.as_deref()?;
        let most = match self.kind {
            Type::Array => limits.max_items,
            Type::Object => limits.max_properties,
            _ => limits.max_length,
        };
        most.map(|most| u64::try_from(most).unwrap_or(0))
    }

    /// How many values of this schema fit into one request.
    pub fn max_occurrences(&self) -> u64 {
        MAX_REQUEST_BYTES / (self.min_bytes() + 1)
    }

    /// The length in bytes of the shortest JSON value that this schema allows.
    fn min_bytes(&self) -> u64 {
        match (self.kind, self.format()) {
            (Type::Boolean, _) => 4,
            (Type::String, "date-time") => 21,
            (Type::String, "date") => 12,
            (Type::String, "duration") => 3,
            (Type::String | Type::Array, _) => 2,
            (Type::Object, _) => {
                let required: BTreeMap<_, _> = self
                    .limits
                    .iter()
                    .flat_map(|limits| &limits.required)
                    .filter_map(|name| self.properties.get_key_value(name))
                    .collect();
                let sent = required
                    .into_iter()
                    .filter(|(_, property)| property.default.is_none());
                // An object needs its braces, and each required field without a default needs two
                // quotes, a colon and a comma.
                2 + sent
                    .map(|(name, property)| name.len() as u64 + 4 + property.min_bytes())
                    .sum::<u64>()
            }
            _ => 1,
        }
    }

    /// The most bytes that a string can have. `maxLength` counts characters, which take up to four
    /// bytes each.
    fn max_string_bytes(&self) -> u64 {
        let listed = self.limits.iter().flat_map(|limits| &limits.enum_values);
        let longest = listed
            .filter_map(Value::as_str)
            .map(|text| text.len() as u64)
            .max();
        self.max_size()
            .map(|characters| characters.saturating_mul(4))
            .or(longest)
            .unwrap_or(MAX_REQUEST_BYTES - 2)
    }

    /// Returns the type of `self` in this node's CEL rules, with the maximum sizes that cost
    /// estimates need. `root` is true if the node is a whole object.
    pub fn cel_type(&self, root: bool) -> CelType {
        // Without a declared limit, a list or map can have as many elements as fit into a request.
        // `overhead` is the bytes of JSON that an element needs besides its value: the comma, and
        // in a map also the key and the colon. The 2 is for the enclosing brackets.
        let size = |element: &Structural, overhead| {
            self.max_size()
                .unwrap_or_else(|| (MAX_REQUEST_BYTES - 2) / (element.min_bytes() + overhead))
        };
        // `CelType::Simple` takes a type's name and its maximum size.
        match (self.kind, self.element()) {
            _ if self.int_or_string => CelType::Simple("dyn", self.max_string_bytes()),
            (Type::Boolean, _) => CelType::BOOL,
            (Type::Integer, _) => CelType::named("int"),
            (Type::Number, _) => CelType::named("double"),
            (Type::String, _) => match self.format() {
                "byte" => {
                    CelType::Simple("bytes", self.max_size().unwrap_or(MAX_REQUEST_BYTES - 2))
                }
                "duration" => CelType::named("duration"),
                "date" | "date-time" => CelType::named("timestamp"),
                _ => CelType::Simple("string", self.max_string_bytes()),
            },
            (Type::Array, Some(item)) => CelType::List(item.cel_type(false).into(), size(item, 1)),
            (Type::Object, Some(value)) => {
                CelType::Map("string", value.cel_type(false).into(), size(value, 6))
            }
            (Type::Object, None) => {
                let mut fields: BTreeMap<_, _> = self
                    .properties
                    .iter()
                    .map(|(name, property)| (name.to_string(), property.cel_type(false)))
                    .collect();
                // The root and an `x-kubernetes-embedded-resource` always have these fields.
                if root || self.embedded {
                    let text = |name: &str| (name.to_owned(), CelType::Simple("string", 253));
                    let mut meta = BTreeMap::from(METADATA_FIELDS.map(text));
                    if let Some(CelType::Object(declared)) = fields.get("metadata") {
                        meta.extend((**declared).clone());
                    }
                    fields.extend(["apiVersion", "kind"].map(text));
                    fields.insert("metadata".to_owned(), CelType::Object(meta.into()));
                }
                CelType::Object(fields.into())
            }
            _ => CelType::DYN,
        }
    }

    /// Converts a value for CEL. A value that does not match the schema keeps its JSON type.
    pub(super) fn cel_value(&self, value: &Value) -> CelValue {
        let convert = |schema: Option<&Structural>, value| match schema {
            Some(schema) => schema.cel_value(value),
            None => Structural::default().cel_value(value),
        };
        match value {
            Value::Null => CelValue::Null,
            Value::Bool(scalar) => CelValue::Bool(*scalar),
            Value::Number(number) => match (number.as_i64(), number.as_f64().unwrap_or_default()) {
                (Some(whole), _) if self.kind != Type::Number => CelValue::Int(whole),
                (_, scalar)
                    if (self.kind == Type::Integer || self.int_or_string)
                        && scalar.fract() == 0.0 =>
                {
                    CelValue::Int(scalar as i64)
                }
                (_, scalar) => CelValue::Double(scalar),
            },
            Value::String(text) => self.formatted(text).unwrap_or_else(|| CelValue::text(text)),
            Value::Array(items) => {
                let kind = match &self.list {
                    List::Atomic => ListKind::Atomic,
                    List::Set => ListKind::Set,
                    List::Map(keys) => ListKind::Map(keys.clone()),
                };
                CelValue::List(
                    Arc::new(
                        items
                            .iter()
                            .map(|item| convert(self.element(), item))
                            .collect(),
                    ),
                    kind,
                )
            }
            Value::Object(members) => {
                let members = members
                    .iter()
                    .map(|(key, value)| (key.as_str().into(), convert(self.child(key), value)));
                let members = Arc::new(members.collect());
                if self.element().is_some() {
                    CelValue::Map(members)
                } else {
                    CelValue::Object(members)
                }
            }
        }
    }

    /// Converts a string whose schema has a `format` for which CEL has its own type.
    fn formatted(&self, text: &str) -> Option<CelValue> {
        match self.format() {
            _ if self.int_or_string => None,
            "byte" => Some(CelValue::Bytes(
                base64::engine::general_purpose::STANDARD
                    .decode(text)
                    .ok()?
                    .into(),
            )),
            "duration" => CelValue::duration(text, unit_nanoseconds),
            "date" => CelValue::timestamp(&format!("{text}T00:00:00Z")),
            "date-time" => CelValue::timestamp(text),
            _ => None,
        }
    }
}

/// The nanoseconds of a unit that the format `duration` allows, as in `3 days`.
fn unit_nanoseconds(name: &str) -> Option<i64> {
    const SECOND: i64 = 1_000_000_000;
    let prefixes = [
        ("n", 1),
        ("u", 1_000),
        // These two look alike: the micro sign, and the Greek letter mu.
        ("µ", 1_000),
        ("μ", 1_000),
        ("micro", 1_000),
        ("ms", 1_000_000),
        ("milli", 1_000_000),
        ("s", SECOND),
        ("m", 60 * SECOND),
        ("h", 3_600 * SECOND),
        ("d", 86_400 * SECOND),
        ("w", 604_800 * SECOND),
    ];
    prefixes
        .into_iter()
        .find(|(prefix, _)| name.trim().starts_with(prefix))
        .map(|(_, nanos)| nanos)
}
