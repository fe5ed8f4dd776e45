//! Is a value what its schema says? In upstream's words, which are those of go-openapi.
//!
//! Follows `k8s.io/kube-openapi/pkg/validation/validate` and `apiextensions-apiserver/pkg/apiserver/validation`. What was wrong before
//! an update and did not change may stay (ratcheting): the old value goes along wherever it can be told which it is.

use caravel_api::field::abbreviated;
use caravel_api::{FieldError, Path};
use caravel_cel::formats;
use serde_json::{Map, Number, Value};

use super::lists::Before;
use super::scalars::{fits_int32, go, is_whole, length, plain_text, same};
use super::{Additional, Limits, MAX_FAULTS, Structural, Type};

/// Where a value stands: a chain of borrowed steps, written out only for a fault.
#[derive(Clone, Copy)]
enum At<'a> {
    Root,
    Property(&'a At<'a>, &'a str),
    /// A key that the schema does not name.
    Key(&'a At<'a>, &'a str),
    Item(&'a At<'a>, usize),
}

impl At<'_> {
    fn name(&self) -> String {
        match self {
            At::Root => String::new(),
            At::Property(parent, name) => match parent.name() {
                parent if parent.is_empty() => (*name).to_owned(),
                parent => format!("{parent}.{name}"),
            },
            At::Key(parent, name) => format!("{}.{}", parent.name(), abbreviated(name)),
            At::Item(parent, at) => format!("{}[{at}]", parent.name()),
        }
    }
}

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq)]
struct Fault {
    message: String,
    /// The field that it is about; some are about the whole object.
    name: Option<String>,
    what: ViolationKind,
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

/// What came of a node: its faults, and how much of it was right, by which the best of several alternatives is chosen.
#[derive(Default)]
struct Judged {
    faults: Vec<Fault>,
    right: usize,
}

impl Judged {
    fn add(&mut self, fault: Fault) {
        if self.faults.len() < MAX_FAULTS
            && !self
                .faults
                .iter()
                .any(|known| known.message == fault.message)
        {
            self.faults.push(fault);
        }
    }

    fn merge(&mut self, other: Judged) {
        other.faults.into_iter().for_each(|fault| self.add(fault));
        self.right += other.right;
    }

    fn is_valid(&self) -> bool {
        self.faults.is_empty()
    }
}

impl Structural {
    /// What is wrong with a value, as field errors below `path`. `old`, where there is one, is what it replaces.
    pub fn judge(&self, value: &Value, old: Option<&Value>, path: &Path) -> Vec<FieldError> {
        let judged = self.node(value, old, &At::Root);
        judged
            .faults
            .into_iter()
            .map(|fault| fault.into_error(path))
            .collect()
    }

    /// A node, forgiven what was wrong before.
    fn node(&self, value: &Value, old: Option<&Value>, at: &At<'_>) -> Judged {
        let judged = self.plain(value, old, at);
        if !judged.is_valid() && old == Some(value) {
            return Judged::default();
        }
        judged
    }

    fn plain(&self, value: &Value, old: Option<&Value>, at: &At<'_>) -> Judged {
        let mut judged = Judged::default();
        if value.is_null() {
            if !self.types().is_empty() && !self.nullable {
                judged.add(of_type(at, &self.types(), "null"));
            }
            self.listed(value, at, &mut judged);
            return judged;
        }
        if !self.types().is_empty() || !self.format().is_empty() {
            match self.mistyped(value, at) {
                Some(fault) => judged.add(fault),
                None => judged.right += 1,
            }
            judged.right += 1;
        }
        judged.merge(self.alternatives(value, old, at));
        judged.right += 1;
        let limits = self.limits.as_deref();
        match value {
            Value::String(text) => {
                if let Some(limits) = limits {
                    text_faults(limits, text, at, &mut judged);
                }
                judged.right += 1;
                if formats::is_known(self.format()) {
                    if !formats::holds(self.format(), text) {
                        let what = ViolationKind::Type(value.clone());
                        judged.add(fault(
                            at,
                            format!("must be of type {}: {text:?}", self.format()),
                            what,
                        ));
                    }
                    judged.right += 1;
                }
            }
            Value::Number(number) => {
                self.number(number, value, at, &mut judged);
                judged.right += 2;
            }
            Value::Array(items) => {
                self.items(items, old, at, &mut judged);
                judged.right += 2;
            }
            Value::Object(members) => {
                self.members(members, old, at, &mut judged);
                judged.right += 1;
            }
            _ => {}
        }
        self.listed(value, at, &mut judged);
        judged.right += 2;
        judged
    }

    /// The types that a value may have, as messages show them.
    fn types(&self) -> String {
        if self.int_or_string {
            "integer,string".to_owned()
        } else {
            self.kind.name().to_owned()
        }
    }

    fn mistyped(&self, value: &Value, at: &At<'_>) -> Option<Fault> {
        let whole = |number: &Number| number.as_f64().is_some_and(is_whole);
        let may = |wanted: Type| {
            self.kind == wanted
                || (self.int_or_string && matches!(wanted, Type::Integer | Type::String))
        };
        let (is, fits) = match value {
            Value::Null => ("null", self.nullable),
            Value::Bool(_) => ("boolean", may(Type::Boolean)),
            Value::String(_) => ("string", may(Type::String)),
            Value::Array(_) => ("array", may(Type::Array)),
            Value::Object(_) => ("object", may(Type::Object)),
            Value::Number(number) if number.is_i64() => {
                ("integer", may(Type::Integer) || may(Type::Number))
            }
            Value::Number(number) => (
                "number",
                may(Type::Number) || (may(Type::Integer) && whole(number)),
            ),
        };
        let numeric = may(Type::Number) || may(Type::Integer);
        // A format without a type, or with that of a text, says enough about texts and lists.
        let format = formats::is_known(self.format()) && !numeric;
        if fits || (format && matches!(is, "string" | "array")) || self.types().is_empty() {
            None
        } else {
            Some(of_type(at, &self.types(), is))
        }
    }

    fn listed(&self, value: &Value, at: &At<'_>, judged: &mut Judged) {
        let Some(limits) = self
            .limits
            .as_ref()
            .filter(|limits| !limits.one_of_these.is_empty())
        else {
            return;
        };
        if !limits.one_of_these.iter().any(|one| same(one, value)) {
            let values = limits.one_of_these.iter().map(plain_text);
            let shown = limits.one_of_these.iter().map(plain_text);
            let message = format!("should be one of [{}]", shown.collect::<Vec<_>>().join(" "));
            judged.add(fault(
                at,
                message,
                ViolationKind::Enum(value.clone(), values.collect()),
            ));
        }
    }

    fn number(&self, number: &Number, value: &Value, at: &At<'_>, judged: &mut Judged) {
        let format = self.format();
        if self.kind == Type::Integer && format == "int32" && !fits_int32(number) {
            judged.add(Fault {
                message: format!(
                    "Checked value must be of type integer with format int32 in {}",
                    at.name()
                ),
                name: None,
                what: ViolationKind::Other(Value::from("")),
            });
        }
        let Some(limits) = self.limits.as_deref() else {
            return;
        };
        let is = number.as_f64().unwrap_or_default();
        let other = || ViolationKind::Other(value.clone());
        if let Some(factor) = limits.multiple_of {
            let multiple = if factor < 1.0 {
                1.0 / factor * is
            } else {
                is / factor
            };
            if factor <= 0.0 {
                let message = format!(
                    "factor MultipleOf declared for {} must be positive: {}",
                    at.name(),
                    go(factor)
                );
                judged.add(Fault {
                    message,
                    name: Some(at.name()),
                    what: ViolationKind::Other(factor.into()),
                });
            } else if !is_whole(multiple) {
                let message = format!("should be a multiple of {}", go(factor));
                judged.add(fault(at, message, other()));
            }
        }
        // Upstream compares whole numbers with what is whole of the bound.
        let bound = |bound: f64| {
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
                go(bound)
            }
        };
        let too_little = |least: &f64| is < *least || (limits.exclusive_minimum && is == *least);
        if let Some(least) = limits.minimum.map(bound).filter(too_little) {
            let than = if limits.exclusive_minimum {
                "greater than"
            } else {
                "greater than or equal to"
            };
            judged.add(fault(
                at,
                format!("should be {than} {}", shown(least)),
                other(),
            ));
        }
        let too_much = |most: &f64| is > *most || (limits.exclusive_maximum && is == *most);
        if let Some(most) = limits.maximum.map(bound).filter(too_much) {
            let than = if limits.exclusive_maximum {
                "less than"
            } else {
                "less than or equal to"
            };
            judged.add(fault(
                at,
                format!("should be {than} {}", shown(most)),
                other(),
            ));
        }
    }

    fn items(&self, items: &[Value], old: Option<&Value>, at: &At<'_>, judged: &mut Judged) {
        if let Some(schema) = &self.items {
            let before = Before::new(&self.list, old);
            for (index, item) in items.iter().enumerate() {
                let at = At::Item(at, index);
                judged.merge(schema.node(
                    item,
                    before.index(item).and_then(|at| old?.get(at)),
                    &at,
                ));
            }
        }
        let Some(limits) = self.limits.as_deref() else {
            return;
        };
        let size = length(items.len());
        if let Some(least) = limits.min_items.filter(|least| size < *least) {
            let message = format!("should have at least {least} items");
            judged.add(fault(at, message, ViolationKind::Other(size.into())));
        }
        if let Some(most) = limits.max_items.filter(|most| size > *most) {
            let message = format!("should have at most {most} items");
            judged.add(fault(
                at,
                message,
                ViolationKind::TooMany(items.len(), most),
            ));
        }
    }

    fn members(
        &self,
        members: &Map<String, Value>,
        old: Option<&Value>,
        at: &At<'_>,
        judged: &mut Judged,
    ) {
        let limits = self.limits.as_deref();
        let size = length(members.len());
        if let Some(least) = limits
            .and_then(|limits| limits.min_properties)
            .filter(|least| size < *least)
        {
            let message = format!("should have at least {least} properties");
            judged.add(fault(at, message, ViolationKind::Other(size.into())));
        }
        if let Some(most) = limits
            .and_then(|limits| limits.max_properties)
            .filter(|most| size > *most)
        {
            let message = format!("should have at most {most} properties");
            judged.add(fault(
                at,
                message,
                ViolationKind::TooMany(members.len(), most),
            ));
        }
        let root = matches!(at, At::Root);
        let before = |key: &str| {
            // Who an object is must be right, however it was before.
            let identity = root && matches!(key, "apiVersion" | "kind");
            old.filter(|_| !identity)?.get(key)
        };
        for (key, value) in members {
            if let Some(property) = self.properties.get(key.as_str()) {
                let at = At::Property(at, key);
                judged.merge(property.node(value, before(key), &at));
                continue;
            }
            match &self.additional {
                Some(Additional::Of(values)) => {
                    judged.merge(values.node(value, before(key), &At::Key(at, key)));
                }
                Some(Additional::Any(false)) => {
                    let message = format!("{}.{key} in body is a forbidden property", at.name());
                    judged.add(Fault {
                        message,
                        name: Some(at.name()),
                        what: ViolationKind::Other(key.as_str().into()),
                    });
                }
                _ => {}
            }
        }
        for name in limits.iter().flat_map(|limits| &limits.required) {
            if !members.contains_key(&**name) {
                judged.add(fault(
                    &At::Key(at, name),
                    "is required".to_owned(),
                    ViolationKind::Required,
                ));
            }
        }
    }

    fn alternatives(&self, value: &Value, old: Option<&Value>, at: &At<'_>) -> Judged {
        let mut all = Judged::default();
        let Some(limits) = self.limits.as_deref() else {
            all.right += 1;
            return all;
        };
        let judge = |schema: &Structural| schema.plain(value, old, at);
        let whole = |message: String| Fault {
            message,
            name: None,
            what: ViolationKind::Other(Value::from("")),
        };
        if !limits.any_of.is_empty() {
            let (valid, best) = best(limits.any_of.iter().map(judge), true);
            if valid == 0 {
                let message = format!("{:?} must validate at least one schema (anyOf)", at.name());
                all.add(whole(message));
            }
            all.merge(best);
        }
        if !limits.one_of.is_empty() {
            let (valid, best) = best(limits.one_of.iter().map(judge), false);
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
                all.add(whole(message));
            }
            if valid <= 1 {
                all.merge(best);
            }
        }
        if !limits.all_of.is_empty() {
            let mut valid = 0;
            for schema in &limits.all_of {
                let judged = judge(schema);
                valid += usize::from(judged.is_valid());
                all.merge(judged);
            }
            if valid != limits.all_of.len() {
                let none = if valid == 0 { ". None validated" } else { "" };
                let message = format!(
                    "{:?} must validate all the schemas (allOf){none}",
                    at.name()
                );
                all.add(whole(message));
            }
        }
        if limits.not.as_ref().is_some_and(|not| judge(not).is_valid()) {
            let message = format!("{:?} must not validate the schema (not)", at.name());
            all.add(whole(message));
        }
        all.right += 1;
        all
    }
}

/// How many alternatives hold, and the first that does or the best that does not.
fn best(judged: impl Iterator<Item = Judged>, one_is_enough: bool) -> (usize, Judged) {
    let (mut valid, mut success, mut failure) = (0, None::<Judged>, None::<Judged>);
    for judged in judged {
        if judged.is_valid() {
            valid += 1;
            success.get_or_insert(judged);
            if one_is_enough {
                break;
            }
        } else if failure
            .as_ref()
            .is_none_or(|best| judged.right > best.right)
        {
            failure = Some(judged);
        }
    }
    (valid, success.or(failure).unwrap_or_default())
}

fn text_faults(limits: &Limits, text: &str, at: &At<'_>, judged: &mut Judged) {
    let length = length(text.chars().count());
    let other = || ViolationKind::Other(text.into());
    // Upstream tells the first only.
    if let Some(most) = limits.max_length.filter(|most| length > *most) {
        let message = format!("should be at most {most} chars long");
        judged.add(fault(at, message, ViolationKind::TooLong(most)));
    } else if let Some(least) = limits.min_length.filter(|least| length < *least) {
        let message = format!("should be at least {least} chars long");
        judged.add(fault(at, message, other()));
    } else if let Some(pattern) = limits
        .pattern
        .as_ref()
        .filter(|pattern| !pattern.matches(text))
    {
        let message = format!("should match '{}'", pattern.as_str());
        judged.add(fault(at, message, other()));
    }
}

fn fault(at: &At<'_>, message: String, what: ViolationKind) -> Fault {
    let name = at.name();
    Fault {
        message: format!("{name} in body {message}"),
        name: Some(name),
        what,
    }
}

fn of_type(at: &At<'_>, wanted: &str, is: &str) -> Fault {
    fault(
        at,
        format!("must be of type {wanted}: {is:?}"),
        ViolationKind::Type(is.into()),
    )
}

impl Fault {
    fn into_error(self, path: &Path) -> FieldError {
        let name = self.name.unwrap_or_default();
        let path = match name.trim_start_matches('.') {
            "" => path.clone(),
            name => path.child(name),
        };
        match self.what {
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
