//! The building blocks of Table printers: columns, and helpers that read cells from JSON.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::values::selector::Selector;
use crate::values::time;

/// One column of a Table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Column {
    pub name: &'static str,
    /// The OpenAPI type of the cells, such as `string`, `integer` or `date`.
    pub kind: &'static str,
    pub format: &'static str,
    pub description: &'static str,
    /// A column of priority 0 is always shown, and one of priority 1 only with `-o wide`.
    pub priority: i32,
}

impl Column {
    pub(crate) const fn text(name: &'static str, description: &'static str) -> Column {
        Column {
            name,
            kind: "string",
            format: "",
            description,
            priority: 0,
        }
    }

    pub(crate) const fn number(name: &'static str, description: &'static str) -> Column {
        Column {
            name,
            kind: "integer",
            format: "",
            description,
            priority: 0,
        }
    }

    pub(crate) const fn flag(name: &'static str, description: &'static str) -> Column {
        Column {
            kind: "boolean",
            ..Column::text(name, description)
        }
    }

    pub(crate) const fn wide(self) -> Column {
        Column {
            priority: 1,
            ..self
        }
    }

    /// The column's entry in a Table's `columnDefinitions`.
    pub fn definition(&self) -> Value {
        json!({"name": self.name, "type": self.kind, "format": self.format, "description": self.description, "priority": self.priority})
    }
}

pub(crate) const NAME: Column = Column {
    name: "Name",
    kind: "string",
    format: "name",
    description: "Name must be unique within a namespace. Is required when creating resources, although some resources may allow a client to request the generation of an appropriate name automatically.",
    priority: 0,
};
pub(crate) const AGE: Column = Column::text(
    "Age",
    "CreationTimestamp is a timestamp representing the server time when this object was created. It is represented in RFC3339 form and is in UTC.",
);
pub(crate) const CREATED_AT: Column = Column {
    name: "Created At",
    kind: "date",
    format: "",
    description: AGE.description,
    priority: 0,
};

/// How one kind is printed. `cells` returns one value for each column.
pub(crate) struct Printer {
    pub columns: &'static [Column],
    pub cells: fn(&Value, Timestamp) -> Vec<Value>,
}

/// Each entry is an API group, a kind, and the kind's printer. Each file in `columns/` has such a
/// list.
pub(crate) type Printers = &'static [(&'static str, &'static str, &'static Printer)];

/// The value at a dotted path, or null.
pub(crate) fn value_at<'a>(object: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(object, |value, name| &value[name])
}

/// The text at `path`; empty where there is none.
pub(crate) fn text_at<'a>(object: &'a Value, path: &str) -> &'a str {
    value_at(object, path).as_str().unwrap_or_default()
}

pub(crate) fn or_none(text: &str) -> Value {
    Value::from(if text.is_empty() { "<none>" } else { text })
}

/// The text at `path`, or `<unset>`.
pub(crate) fn or_unset(object: &Value, path: &str) -> Value {
    value_at(object, path).as_str().unwrap_or("<unset>").into()
}

/// A label selector in the syntax of `kubectl -l`, or `<none>` if it is empty.
pub(crate) fn selector(value: &Value) -> Value {
    Selector::from_written(value).map_or_else(
        |_| "<error>".into(),
        |selector| or_none(&selector.to_string()),
    )
}

/// The condition of the type `kind` in the list at `path`; null if there is none.
pub(crate) fn condition<'a>(object: &'a Value, path: &str, kind: &str) -> &'a Value {
    let mut conditions = list_at(object, path).iter();
    conditions
        .find(|condition| condition["type"] == kind)
        .unwrap_or(&Value::Null)
}

pub(crate) fn number_at(object: &Value, path: &str) -> i64 {
    value_at(object, path).as_i64().unwrap_or_default()
}

pub(crate) fn list_at<'a>(object: &'a Value, path: &str) -> &'a [Value] {
    value_at(object, path).as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn name(object: &Value) -> Value {
    Value::from(text_at(object, "metadata.name"))
}

pub(crate) fn created_at(object: &Value) -> Value {
    value_at(object, "metadata.creationTimestamp").clone()
}

pub(crate) fn age(object: &Value, now: Timestamp) -> Value {
    Value::from(since(text_at(object, "metadata.creationTimestamp"), now))
}

/// Formats the time from the timestamp `at` until `now`.
pub(crate) fn since(at: &str, now: Timestamp) -> String {
    at.parse()
        .map_or_else(|_| "<unknown>".to_owned(), |at| time::since(at, now))
}

/// Formats a map as `a=b,c=d`, or as `<none>` if it is empty.
pub(crate) fn labels(map: &Value) -> String {
    let pairs: Vec<String> = map
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    if pairs.is_empty() {
        "<none>".to_owned()
    } else {
        pairs.join(",")
    }
}

/// Checks test cases, each of which has a printer, an object and the expected cells. Each object is
/// first given the name `a` and an age of one minute.
#[cfg(test)]
pub(crate) fn assert_cells(cases: &[(&Printer, Value, Value)]) {
    let now = "2026-01-01T00:01:00Z".parse().unwrap();
    for (printer, object, expected) in cases {
        let mut object = object.clone();
        object["metadata"]["name"] = "a".into();
        object["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z".into();
        assert_eq!(&Value::from((printer.cells)(&object, now)), expected);
    }
}
