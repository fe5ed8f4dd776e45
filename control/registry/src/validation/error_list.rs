//! Collects validation errors. A field path is built only when an error needs it.

mod items;

use caravel_api::{FieldError, FieldErrors, Path};
use serde_json::Value;

/// A field path, as a chain of borrowed steps. It is formatted only for an error.
#[derive(Clone, Copy, Debug)]
pub enum FieldPath<'a> {
    Root,
    Member(&'a FieldPath<'a>, &'a str),
    Item(&'a FieldPath<'a>, usize),
    Key(&'a FieldPath<'a>, &'a str),
}

impl<'a> FieldPath<'a> {
    pub fn child<'b>(&'b self, name: &'b str) -> FieldPath<'b> {
        FieldPath::Member(self, name)
    }

    /// Returns the path of a list item.
    pub fn index(&self, index: usize) -> FieldPath<'_> {
        FieldPath::Item(self, index)
    }

    pub fn key<'b>(&'b self, key: &'b str) -> FieldPath<'b> {
        FieldPath::Key(self, key)
    }

    pub fn path(&self) -> Path {
        match self {
            FieldPath::Root => Path::root(),
            FieldPath::Member(parent, name) => parent.path().child(name),
            FieldPath::Item(parent, at) => parent.path().index(*at),
            FieldPath::Key(parent, key) => parent.path().key(key),
        }
    }
}

/// The field errors that validation has collected.
#[derive(Debug, Default)]
pub struct ErrorList(FieldErrors);

impl ErrorList {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn into_errors(self) -> FieldErrors {
        self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn required(&mut self, at: &FieldPath, detail: impl Into<String>) {
        self.0.push(FieldError::required(&at.path(), detail));
    }

    pub fn invalid(&mut self, at: &FieldPath, value: impl Into<Value>, detail: impl Into<String>) {
        if !self.0.is_full() {
            self.0.push(FieldError::invalid(&at.path(), value, detail));
        }
    }

    /// Like [`invalid`](Self::invalid), but omits the value from the message.
    pub fn invalid_without_value(&mut self, at: &FieldPath, detail: impl Into<String>) {
        self.0.push(FieldError {
            value: None,
            ..FieldError::invalid(&at.path(), Value::Null, detail)
        });
    }

    /// Reports `value` as invalid once for each message in `problems`.
    pub fn report_problems(&mut self, at: &FieldPath, value: &str, problems: Vec<String>) {
        for problem in problems {
            self.invalid(at, value, problem);
        }
    }

    /// As [`report_problems`](Self::report_problems), for a number.
    pub fn report_number_problems(&mut self, at: &FieldPath, value: i64, problems: Vec<String>) {
        for problem in problems {
            self.invalid(at, value, problem);
        }
    }

    pub fn forbidden(&mut self, at: &FieldPath, detail: impl Into<String>) {
        self.0.push(FieldError::forbidden(&at.path(), detail));
    }

    pub fn not_supported(&mut self, at: &FieldPath, value: impl Into<Value>, supported: &[&str]) {
        self.0
            .push(FieldError::not_supported(&at.path(), value, supported));
    }

    pub fn duplicate(&mut self, at: &FieldPath, value: impl Into<Value>) {
        self.0.push(FieldError::duplicate(&at.path(), value));
    }

    pub fn not_found(&mut self, at: &FieldPath, value: impl Into<Value>) {
        self.0.push(FieldError::not_found(&at.path(), value));
    }

    pub fn too_long(&mut self, at: &FieldPath, max: usize) {
        self.0.push(FieldError::too_long(&at.path(), max));
    }

    pub fn too_many(&mut self, at: &FieldPath, actual: usize, max: usize) {
        self.0.push(FieldError::too_many(&at.path(), actual, max));
    }

    pub fn push(&mut self, error: FieldError) {
        self.0.push(error);
    }

    /// Reports an error if `new` differs from `old`.
    pub fn immutable<T: PartialEq + serde::Serialize>(&mut self, at: &FieldPath, new: &T, old: &T) {
        if new != old {
            self.0
                .push(FieldError::immutable(&at.path(), serde_json::json!(new)));
        }
    }

    /// Reports an error unless the value is set and is one of `supported`.
    pub fn one_of(&mut self, at: &FieldPath, value: Option<&str>, supported: &[&str]) {
        match value {
            None | Some("") => self.required(at, ""),
            Some(value) if supported.contains(&value) => {}
            Some(value) => self.not_supported(at, value, supported),
        }
    }

    pub fn not_negative(&mut self, at: &FieldPath, value: i64) {
        if value < 0 {
            self.invalid(at, value, NOT_NEGATIVE);
        }
    }
}

pub const NOT_NEGATIVE: &str = "must be greater than or equal to 0";

impl From<ErrorList> for FieldErrors {
    fn from(errors: ErrorList) -> FieldErrors {
        errors.0
    }
}

/// Returns the string, unless it is absent or empty.
pub fn non_empty(value: &Option<String>) -> Option<&str> {
    value.as_deref().filter(|value| !value.is_empty())
}

/// Clears a field that has its zero value, as Go's `omitempty` does for non-pointer fields.
pub fn omit_empty<T: Default + PartialEq>(member: &mut Option<T>) {
    if member.as_ref().is_some_and(|value| *value == T::default()) {
        *member = None;
    }
}

/// Sets a field to `value` if it is absent or empty.
pub fn default_if_empty(member: &mut Option<String>, value: &str) {
    if member.as_deref().unwrap_or_default().is_empty() {
        *member = Some(value.to_owned());
    }
}
