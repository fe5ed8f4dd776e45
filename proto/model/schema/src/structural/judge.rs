//! Validates a value against its structural schema, with upstream's messages, which come from
//! go-openapi.
//!
//! Updates are ratcheted: an invalid value is accepted if it is unchanged. To detect that, each
//! part of the new value is validated together with the matching part of the old value, where one
//! can be identified.
//!
//! A [`Structural`] is one node of a CRD's schema. Its `limits` hold the validation keywords, such
//! as `maxLength`, `enum` and `anyOf`. `judge` is the entry point, and the recursion is:
//!
//! 1. `ratchet` calls `validate_node`, and drops the errors of an unchanged value.
//! 2. `validate_node` checks the type, the `alternatives`, and the keywords for the value's type.
//! 3. `check_items` and `check_members` call `ratchet` for each child of a list or an object.
//!
//! Follows `k8s.io/kube-openapi/pkg/validation/validate` and
//! `apiextensions-apiserver/pkg/apiserver/validation`.

use caravel_api::field::abbreviated;
use caravel_api::{FieldError, Path};
use caravel_cel::formats;
use serde_json::{Map, Number, Value};

use super::lists::OldItems;
use super::scalars::{fits_int32, go_format, is_whole, length, plain_text, same};
use super::{Additional, Limits, MAX_ERRORS, Structural, Type};

/// The path of a value, as a chain of borrowed steps. It is formatted only for an error.
#[derive(Clone, Copy)]
enum Location<'a> {
    Root,
    Property(&'a Location<'a>, &'a str),
    /// A key that the schema does not name.
    Key(&'a Location<'a>, &'a str),
    Item(&'a Location<'a>, usize),
}

impl Location<'_> {
    fn name(&self) -> String {
        match self {
            Location::Root => String::new(),
            Location::Property(parent, name) => match parent.name() {
                parent if parent.is_empty() => (*name).to_owned(),
                parent => format!("{parent}.{name}"),
            },
            Location::Key(parent, name) => format!("{}.{}", parent.name(), abbreviated(name)),
            Location::Item(parent, at) => format!("{}[{at}]", parent.name()),
        }
    }
}

/// One violation of the schema.
#[derive(Clone, Debug, PartialEq)]
struct Fault {
    message: String,
    /// The path of the field, or `None` if the error is reported for the whole object.
    name: Option<String>,
    violation: ViolationKind,
}

/// The rule of a schema that a value violates.
#[derive(Clone, Debug, PartialEq)]
enum ViolationKind {
    Required,
    Enum(Value, Vec<String>),
    TooLong(i64),
    TooMany(usize, i64),
    Type(Value),
    Other(Value),
}

/// The result of validating one node. `match_count` is a score for how well the value matches, with
/// the same increments as in go-openapi. If no alternative of an `anyOf` or `oneOf` is valid, the
/// errors of the alternative with the highest score are reported.
#[derive(Default)]
struct Outcome {
    faults: Vec<Fault>,
    match_count: usize,
}

impl Outcome {
    fn add(&mut self, fault: Fault) {
        if self.faults.len() < MAX_ERRORS
            && !self
                .faults
                .iter()
                .any(|known| known.message == fault.message)
        {
            self.faults.push(fault);
        }
    }

    fn merge(&mut self, other: Outcome) {
        other.faults.into_iter().for_each(|fault| self.add(fault));
        self.match_count += other.match_count;
    }

    fn is_valid(&self) -> bool {
        self.faults.is_empty()
    }
}

impl Structural {
    /// Validates a value, and returns field errors below `path`. On an update, `old` is the value
    /// that it replaces.
    pub fn judge(&self, value: &Value, old: Option<&Value>, path: &Path) -> Vec<FieldError> {
        let outcome = self.ratchet(value, old, &Location::Root);
        outcome
            .faults
            .into_iter()
            .map(|fault| fault.into_error(path))
            .collect()
    }

    /// Validates one node, and ignores its errors if the value is unchanged.
    fn ratchet(&self, value: &Value, old: Option<&Value>, at: &Location<'_>) -> Outcome {
        let outcome = self.validate_node(value, old, at);
        if !outcome.is_valid() && old == Some(value) {
            return Outcome::default();
        }
        outcome
    }

    /// Runs all checks of one node. The increments of `match_count` only copy go-openapi's score,
    /// and never decide whether a value is valid.
    fn validate_node(&self, value: &Value, old: Option<&Value>, at: &Location<'_>) -> Outcome {
        let mut outcome = Outcome::default();
        if value.is_null() {
            if !self.types().is_empty() && !self.nullable {
                outcome.add(type_fault(at, &self.types(), "null"));
            }
            self.check_enum(value, at, &mut outcome);
            return outcome;
        }
        if !self.types().is_empty() || !self.format().is_empty() {
            match self.check_type(value, at) {
                Some(fault) => outcome.add(fault),
                None => outcome.match_count += 1,
            }
            outcome.match_count += 1;
        }
        outcome.merge(self.alternatives(value, old, at));
        outcome.match_count += 1;
        let limits = self.limits.as_deref();
        match value {
            Value::String(text) => {
                if let Some(limits) = limits {
                    check_string(limits, text, at, &mut outcome);
                }
                outcome.match_count += 1;
                if formats::is_known(self.format()) {
                    if !formats::holds(self.format(), text) {
                        let violation = ViolationKind::Type(value.clone());
                        outcome.add(fault(
                            at,
                            format!("must be of type {}: {text:?}", self.format()),
                            violation,
                        ));
                    }
                    outcome.match_count += 1;
                }
            }
            Value::Number(number) => {
                self.check_number(number, value, at, &mut outcome);
                outcome.match_count += 2;
            }
            Value::Array(items) => {
                self.check_items(items, old, at, &mut outcome);
                outcome.match_count += 2;
            }
            Value::Object(members) => {
                self.check_members(members, old, at, &mut outcome);
                outcome.match_count += 1;
            }
            _ => {}
        }
        self.check_enum(value, at, &mut outcome);
        outcome.match_count += 2;
        outcome
    }

    /// The types that a value may have, as messages show them.
    fn types(&self) -> String {
        if self.int_or_string {
            "integer,string".to_owned()
        } else {
            self.kind.name().to_owned()
        }
    }

    fn check_type(&self, value: &Value, at: &Location<'_>) -> Option<Fault> {
        let is_integer = |number: &Number| number.as_f64().is_some_and(is_whole);
        let allows = |wanted: Type| {
            self.kind == wanted
                || (self.int_or_string && matches!(wanted, Type::Integer | Type::String))
        };
        let (actual, fits) = match value {
            Value::Null => ("null", self.nullable),
            Value::Bool(_) => ("boolean", allows(Type::Boolean)),
            Value::String(_) => ("string", allows(Type::String)),
            Value::Array(_) => ("array", allows(Type::Array)),
            Value::Object(_) => ("object", allows(Type::Object)),
            Value::Number(number) if number.is_i64() => {
                ("integer", allows(Type::Integer) || allows(Type::Number))
            }
            Value::Number(number) => (
                "number",
                allows(Type::Number) || (allows(Type::Integer) && is_integer(number)),
            ),
        };
        let numeric = allows(Type::Number) || allows(Type::Integer);
        // As upstream does, accept any string or array if the schema has a known format and is not
        // numeric.
        let has_string_format = formats::is_known(self.format()) && !numeric;
        if fits
            || (has_string_format && matches!(actual, "string" | "array"))
            || self.types().is_empty()
        {
            None
        } else {
            Some(type_fault(at, &self.types(), actual))
        }
    }

    fn check_enum(&self, value: &Value, at: &Location<'_>, outcome: &mut Outcome) {
        let Some(limits) = self
            .limits
            .as_ref()
            .filter(|limits| !limits.enum_values.is_empty())
        else {
            return;
        };
        if !limits
            .enum_values
            .iter()
            .any(|allowed| same(allowed, value))
        {
            let values: Vec<String> = limits.enum_values.iter().map(plain_text).collect();
            let message = format!("should be one of [{}]", values.join(" "));
            let violation = ViolationKind::Enum(value.clone(), values);
            outcome.add(fault(at, message, violation));
        }
    }

    fn check_number(
        &self,
        number: &Number,
        value: &Value,
        at: &Location<'_>,
        outcome: &mut Outcome,
    ) {
        let format = self.format();
        if self.kind == Type::Integer && format == "int32" && !fits_int32(number) {
            outcome.add(Fault {
                message: format!(
                    "Checked value must be of type integer with format int32 in {}",
                    at.name()
                ),
                name: None,
                violation: ViolationKind::Other(Value::from("")),
            });
        }
        let Some(limits) = self.limits.as_deref() else {
            return;
        };
        let actual = number.as_f64().unwrap_or_default();
        let other = || ViolationKind::Other(value.clone());
        if let Some(factor) = limits.multiple_of {
            let quotient = if factor < 1.0 {
                1.0 / factor * actual
            } else {
                actual / factor
            };
            if factor <= 0.0 {
                let message = format!(
                    "factor MultipleOf declared for {} must be positive: {}",
                    at.name(),
                    go_format(factor)
                );
                outcome.add(Fault {
                    message,
                    name: Some(at.name()),
                    violation: ViolationKind::Other(factor.into()),
                });
            } else if !is_whole(quotient) {
                let message = format!("should be a multiple of {}", go_format(factor));
                outcome.add(fault(at, message, other()));
            }
        }
        // Upstream truncates the bound when the value is an integer.
        let truncated = |bound: f64| {
            if number.is_i64() {
                bound.trunc()
            } else {
                bound
            }
        };
        let shown = |bound: f64| {
            if number.is_i64() {
                format!("{bound:.0}")
            } else {
                go_format(bound)
            }
        };
        let too_little =
            |least: &f64| actual < *least || (limits.exclusive_minimum && actual == *least);
        if let Some(least) = limits.minimum.map(truncated).filter(too_little) {
            let relation = if limits.exclusive_minimum {
                "greater than"
            } else {
                "greater than or equal to"
            };
            let message = format!("should be {relation} {}", shown(least));
            outcome.add(fault(at, message, other()));
        }
        let too_much = |most: &f64| actual > *most || (limits.exclusive_maximum && actual == *most);
        if let Some(most) = limits.maximum.map(truncated).filter(too_much) {
            let relation = if limits.exclusive_maximum {
                "less than"
            } else {
                "less than or equal to"
            };
            let message = format!("should be {relation} {}", shown(most));
            outcome.add(fault(at, message, other()));
        }
    }

    fn check_items(
        &self,
        items: &[Value],
        old: Option<&Value>,
        at: &Location<'_>,
        outcome: &mut Outcome,
    ) {
        if let Some(schema) = &self.items {
            // `old_items` finds the old item that a new one replaces, which works only in a `map`
            // list.
            let old_items = OldItems::new(&self.list, old);
            for (index, item) in items.iter().enumerate() {
                let at = Location::Item(at, index);
                let old_index = old_items.index(item);
                let old_item = old_index.and_then(|old_index| old?.get(old_index));
                outcome.merge(schema.ratchet(item, old_item, &at));
            }
        }
        let Some(limits) = self.limits.as_deref() else {
            return;
        };
        let size = length(items.len());
        if let Some(least) = limits.min_items.filter(|least| size < *least) {
            let message = format!("should have at least {least} items");
            outcome.add(fault(at, message, ViolationKind::Other(size.into())));
        }
        if let Some(most) = limits.max_items.filter(|most| size > *most) {
            let message = format!("should have at most {most} items");
            outcome.add(fault(
                at,
                message,
                ViolationKind::TooMany(items.len(), most),
            ));
        }
    }

    fn check_members(
        &self,
        members: &Map<String, Value>,
        old: Option<&Value>,
        at: &Location<'_>,
        outcome: &mut Outcome,
    ) {
        let limits = self.limits.as_deref();
        let size = length(members.len());
        if let Some(least) = limits
            .and_then(|limits| limits.min_properties)
            .filter(|least| size < *least)
        {
            let message = format!("should have at least {least} properties");
            outcome.add(fault(at, message, ViolationKind::Other(size.into())));
        }
        if let Some(most) = limits
            .and_then(|limits| limits.max_properties)
            .filter(|most| size > *most)
        {
            let message = format!("should have at most {most} properties");
            outcome.add(fault(
                at,
                message,
                ViolationKind::TooMany(members.len(), most),
            ));
        }
        let is_root = matches!(at, Location::Root);
        let old_member = |key: &str| {
            // The root's `apiVersion` and `kind` are never ratcheted.
            let is_type_meta = is_root && matches!(key, "apiVersion" | "kind");
            if is_type_meta { None } else { old?.get(key) }
        };
        for (key, value) in members {
            if let Some(property) = self.properties.get(key.as_str()) {
                let at = Location::Property(at, key);
                outcome.merge(property.ratchet(value, old_member(key), &at));
                continue;
            }
            match &self.additional {
                Some(Additional::Of(values)) => {
                    outcome.merge(values.ratchet(value, old_member(key), &Location::Key(at, key)));
                }
                Some(Additional::Any(false)) => {
                    let message = format!("{}.{key} in body is a forbidden property", at.name());
                    outcome.add(Fault {
                        message,
                        name: Some(at.name()),
                        violation: ViolationKind::Other(key.as_str().into()),
                    });
                }
                _ => {}
            }
        }
        for name in limits.iter().flat_map(|limits| &limits.required) {
            if !members.contains_key(&**name) {
                outcome.add(fault(
                    &Location::Key(at, name),
                    "is required".to_owned(),
                    ViolationKind::Required,
                ));
            }
        }
    }

    /// Checks `anyOf`, `oneOf`, `allOf` and `not`.
    fn alternatives(&self, value: &Value, old: Option<&Value>, at: &Location<'_>) -> Outcome {
        let mut total = Outcome::default();
        let Some(limits) = self.limits.as_deref() else {
            total.match_count += 1;
            return total;
        };
        let validate = |schema: &Structural| schema.validate_node(value, old, at);
        let root_fault = |message: String| Fault {
            message,
            name: None,
            violation: ViolationKind::Other(Value::from("")),
        };
        if !limits.any_of.is_empty() {
            let (valid, best) =
                best_alternative(limits.any_of.iter().map(validate), Stop::AtFirstValid);
            if valid == 0 {
                let message = format!("{:?} must validate at least one schema (anyOf)", at.name());
                total.add(root_fault(message));
            }
            total.merge(best);
        }
        if !limits.one_of.is_empty() {
            let (valid, best) = best_alternative(limits.one_of.iter().map(validate), Stop::Never);
            if valid != 1 {
                let found = if valid == 0 {
                    "Found none valid".to_owned()
                } else {
                    format!("Found {valid} valid alternatives")
                };
                let message = format!(
                    "{:?} must validate one and only one schema (oneOf). {found}",
                    at.name()
                );
                total.add(root_fault(message));
            }
            // If several alternatives are valid, none of them is the best match.
            if valid <= 1 {
                total.merge(best);
            }
        }
        if !limits.all_of.is_empty() {
            let mut valid = 0;
            for schema in &limits.all_of {
                let outcome = validate(schema);
                valid += usize::from(outcome.is_valid());
                total.merge(outcome);
            }
            if valid != limits.all_of.len() {
                let none = if valid == 0 { ". None validated" } else { "" };
                let message = format!(
                    "{:?} must validate all the schemas (allOf){none}",
                    at.name()
                );
                total.add(root_fault(message));
            }
        }
        if limits
            .not
            .as_ref()
            .is_some_and(|not| validate(not).is_valid())
        {
            let message = format!("{:?} must not validate the schema (not)", at.name());
            total.add(root_fault(message));
        }
        total.match_count += 1;
        total
    }
}

#[derive(PartialEq)]
enum Stop {
    AtFirstValid,
    Never,
}

/// Returns the number of valid alternatives, and the first valid outcome, or else the invalid one
/// with the highest score.
fn best_alternative(outcomes: impl Iterator<Item = Outcome>, stop: Stop) -> (usize, Outcome) {
    let mut valid = 0;
    let mut success = None::<Outcome>;
    let mut failure = None::<Outcome>;
    for outcome in outcomes {
        if outcome.is_valid() {
            valid += 1;
            success.get_or_insert(outcome);
            if stop == Stop::AtFirstValid {
                break;
            }
        } else if failure
            .as_ref()
            .is_none_or(|best| outcome.match_count > best.match_count)
        {
            failure = Some(outcome);
        }
    }
    (valid, success.or(failure).unwrap_or_default())
}

fn check_string(limits: &Limits, text: &str, at: &Location<'_>, outcome: &mut Outcome) {
    let size = length(text.chars().count());
    let other = || ViolationKind::Other(text.into());
    // Upstream reports only the first of these errors.
    if let Some(most) = limits.max_length.filter(|most| size > *most) {
        let message = format!("should be at most {most} chars long");
        outcome.add(fault(at, message, ViolationKind::TooLong(most)));
    } else if let Some(least) = limits.min_length.filter(|least| size < *least) {
        let message = format!("should be at least {least} chars long");
        outcome.add(fault(at, message, other()));
    } else if let Some(pattern) = limits
        .pattern
        .as_ref()
        .filter(|pattern| !pattern.matches(text))
    {
        let message = format!("should match '{}'", pattern.as_str());
        outcome.add(fault(at, message, other()));
    }
}

fn fault(at: &Location<'_>, message: String, violation: ViolationKind) -> Fault {
    let name = at.name();
    Fault {
        message: format!("{name} in body {message}"),
        name: Some(name),
        violation,
    }
}

fn type_fault(at: &Location<'_>, wanted: &str, actual: &str) -> Fault {
    fault(
        at,
        format!("must be of type {wanted}: {actual:?}"),
        ViolationKind::Type(actual.into()),
    )
}

impl Fault {
    fn into_error(self, path: &Path) -> FieldError {
        let name = self.name.unwrap_or_default();
        let path = match name.trim_start_matches('.') {
            "" => path.clone(),
            name => path.child(name),
        };
        match self.violation {
            ViolationKind::Required => FieldError::required(&path, ""),
            ViolationKind::Enum(value, values) => {
                let values: Vec<&str> = values.iter().map(String::as_str).collect();
                FieldError::not_supported(&path, value, &values)
            }
            ViolationKind::TooLong(most) => {
                FieldError::too_long(&path, usize::try_from(most).unwrap_or_default())
            }
            ViolationKind::TooMany(actual, most) => {
                FieldError::too_many(&path, actual, usize::try_from(most).unwrap_or_default())
            }
            ViolationKind::Type(value) => FieldError::type_invalid(&path, value, self.message),
            ViolationKind::Other(value) => FieldError::invalid(&path, value, self.message),
        }
    }
}
