//! The CEL expressions of a JWT authenticator, over a token's `claims` or the mapped `user`.
//!
//! Upstream: apiserver/pkg/authentication/cel.

use caravel_cel::{Budget, Patterns, Program, Type, Value};
use serde_json::Value as Json;
use std::rc::Rc;
use std::sync::Arc;

/// The one variable that an expression can read.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Variable {
    Claims,
    User,
}

impl Variable {
    fn name(self) -> &'static str {
        match self {
            Self::Claims => "claims",
            Self::User => "user",
        }
    }

    /// The variable's CEL type. The number in a list or map type is its maximum size, for cost
    /// estimates.
    fn declared(self) -> Type {
        let text = Type::named("string");
        let texts = Type::List(Rc::new(text.clone()), 1);
        let fields = [
            ("username", text.clone()),
            ("uid", text),
            ("groups", texts.clone()),
            ("extra", Type::Map("string", Rc::new(texts), 1)),
        ];
        match self {
            Self::Claims => Type::Map("string", Rc::new(Type::DYN), 1),
            Self::User => Type::Object(Rc::new(fields.map(|(k, v)| (k.to_owned(), v)).into())),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Expression {
    pub source: String,
    variable: Variable,
    program: Program,
}

impl Expression {
    /// Compiles and type-checks an expression. `result` names the type that it must return, or is
    /// `dyn` for any type.
    pub(crate) fn compile(source: &str, variable: Variable, result: &str) -> Result<Self, String> {
        let failed = |why| format!("compilation failed: {why}");
        let program = Program::parse(source).map_err(failed)?;
        let declared = [(variable.name(), variable.declared())];
        let checked = program.check(&declared, &mut Patterns::default());
        if !checked.map_err(failed)?.result.may_be(result) {
            return Err(format!("must evaluate to {result}"));
        }
        Ok(Self {
            source: source.to_owned(),
            variable,
            program,
        })
    }

    /// Whether the source text reads `claims.NAME` or `claims.?NAME`.
    pub(crate) fn selects(&self, claim: &str) -> bool {
        let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
        self.source.split("claims").skip(1).any(|rest| {
            let field = rest.trim_start().strip_prefix('.').unwrap_or_default();
            let field =
                field.trim_start_matches(|letter: char| letter == '?' || letter.is_whitespace());
            let first_word = field.split(|letter| !is_word(letter)).next();
            first_word == Some(claim)
        })
    }

    pub(crate) fn evaluate(&self, input: &Json, budget: &mut Budget) -> Result<Value, String> {
        // An expression with `__` may use escaped member names, such as `a__dot__b`.
        let input = value(input, self.source.contains("__"));
        let result = self
            .program
            .evaluate(&[(self.variable.name(), input)], budget);
        result.map_err(|error| format!("expression '{}' resulted in error: {error}", self.source))
    }
}

/// Converts JSON to a CEL value. Every number becomes a double, as in Go. With `escaped`, JSON
/// objects become CEL objects instead of maps, so that an escaped name such as `a__dot__b` selects
/// the member `a.b`.
fn value(json: &Json, escaped: bool) -> Value {
    match json {
        Json::Number(number) => Value::Double(number.as_f64().unwrap_or_default()),
        Json::Array(items) => Value::list(items.iter().map(|item| value(item, escaped))),
        Json::Object(members) => {
            let members = members.iter();
            let members =
                members.map(|(key, member)| (key.as_str().into(), value(member, escaped)));
            match escaped {
                true => Value::Object(Arc::new(members.collect())),
                false => Value::Map(Arc::new(members.collect())),
            }
        }
        scalar => Value::from_json(scalar),
    }
}
