//! Converts a structural schema to a CEL type, and JSON to CEL values of that type.
//!
//! Follows `k8s.io/apiserver/pkg/cel/common` (`schemas.go`, `values.go`).

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use caravel_cel::{ListKind, Type as CelType, Value as CelValue};
use serde_json::{Number, Value};

use super::{Additional, List, Structural, Type};

/// The maximum size of a request. Cost estimates use it where the schema sets no limit.
const MAX_REQUEST_BYTES: u64 = 3 << 20;
/// The bytes of JSON that a list's item needs besides its value: the comma.
const LIST_ITEM_OVERHEAD: u64 = 1;
/// The bytes that are assumed for the key, the colon and the comma of a map's entry.
const MAP_ENTRY_OVERHEAD: u64 = 6;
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
        // The lengths are those of `true`, `"2000-01-01T00:00:00"`, `"2000-01-01"`, `"0"` and `[]`.
        match (self.kind, self.format()) {
            (Type::Boolean, _) => 4,
            (Type::String, "date-time") => 21,
            (Type::String, "date") => 12,
            (Type::String, "duration") => 3,
            (Type::String | Type::Array, _) => 2,
            (Type::Object, _) => self.min_object_bytes(),
            _ => 1,
        }
    }

    /// The length in bytes of an object that has only the required fields without a default.
    fn min_object_bytes(&self) -> u64 {
        const BRACES: u64 = 2;
        const QUOTES_COLON_AND_COMMA: u64 = 4;
        let required: BTreeMap<_, _> = self
            .limits
            .iter()
            .flat_map(|limits| &limits.required)
            .filter_map(|name| self.properties.get_key_value(name))
            .collect();
        let mut bytes = BRACES;
        for (name, property) in required {
            if property.default.is_none() {
                bytes += name.len() as u64 + QUOTES_COLON_AND_COMMA + property.min_bytes();
            }
        }
        bytes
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

    /// Returns the CEL type of this schema's values, with the maximum sizes that cost estimates
    /// need. `root` is true for the schema of a whole resource.
    pub fn cel_type(&self, root: bool) -> CelType {
        // Without a declared limit, a list or map can have as many elements as fit into a request.
        // The 2 is for the enclosing brackets.
        let max_elements = |element: &Structural, overhead| {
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
            (Type::Array, Some(item)) => CelType::List(
                item.cel_type(false).into(),
                max_elements(item, LIST_ITEM_OVERHEAD),
            ),
            (Type::Object, Some(value)) => CelType::Map(
                "string",
                value.cel_type(false).into(),
                max_elements(value, MAP_ENTRY_OVERHEAD),
            ),
            (Type::Object, None) => self.cel_object_type(root),
            _ => CelType::DYN,
        }
    }

    fn cel_object_type(&self, root: bool) -> CelType {
        let mut fields: BTreeMap<_, _> = self
            .properties
            .iter()
            .map(|(name, property)| (name.to_string(), property.cel_type(false)))
            .collect();
        // The root and an `x-kubernetes-embedded-resource` always have these fields.
        if root || self.embedded {
            let string_field = |name: &str| (name.to_owned(), CelType::Simple("string", 253));
            let mut metadata = BTreeMap::from(METADATA_FIELDS.map(string_field));
            if let Some(CelType::Object(declared)) = fields.get("metadata") {
                metadata.extend((**declared).clone());
            }
            fields.extend(["apiVersion", "kind"].map(string_field));
            fields.insert("metadata".to_owned(), CelType::Object(metadata.into()));
        }
        CelType::Object(fields.into())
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
            Value::Number(number) => self.cel_number(number),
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

    /// The schema decides between `int` and `double`: `1` is a `double` if the type is `number`,
    /// and `1.0` is an `int` if the type is `integer`.
    fn cel_number(&self, number: &Number) -> CelValue {
        if let Some(integer) = number.as_i64()
            && self.kind != Type::Number
        {
            return CelValue::Int(integer);
        }
        let float = number.as_f64().unwrap_or_default();
        let expects_integer = self.kind == Type::Integer || self.int_or_string;
        if expects_integer && float.fract() == 0.0 {
            CelValue::Int(float as i64)
        } else {
            CelValue::Double(float)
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
