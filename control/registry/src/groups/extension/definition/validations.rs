//! Validates the CEL rules of a CRD (`x-kubernetes-validations`). Each must compile against its
//! schema, and their estimated cost must be within limits.
//!
//! A rule's cost is that of one evaluation, times how often its schema can occur in one object. For
//! example, a rule that costs 20, on the items of a list with `maxItems: 100`, within a map with
//! `maxProperties: 10`, counts as 20 * 100 * 10. Each rule must stay within [`MAX_RULE_COST`], and
//! their sum within [`MAX_SCHEMA_COST`].
//!
//! Follows `pkg/apis/apiextensions/validation/validation.go` and `pkg/apiserver/schema/cel/compilation.go`.

use caravel_api::Path;
use caravel_cel::{CompileError, Patterns, Program, Type};
use caravel_schema::Structural;
use caravel_schema::structural::{Additional, List, Rule};

use crate::validation::error_list::{ErrorList, FieldPath, non_empty};

const MAX_RULE_COST: u64 = 10_000_000;
const MAX_SCHEMA_COST: u64 = 100_000_000;

pub(super) fn validate(
    errors: &mut ErrorList,
    schema: &Structural,
    patterns: &mut Patterns,
    at: &FieldPath,
) {
    let mut compiler = Compiler {
        errors,
        patterns,
        total: 0,
    };
    compiler.validate_schema(
        schema,
        Position {
            is_root: true,
            occurrences: Some(1),
            uncorrelated: None,
        },
        at,
    );
    let description = "x-kubernetes-validations estimated rule & messageExpression cost total for entire OpenAPIv3 schema";
    compiler.check_limit(description, compiler.total, MAX_SCHEMA_COST, at);
}

/// The position of a schema within the CRD's root schema.
#[derive(Clone, Copy)]
struct Position<'a> {
    is_root: bool,
    /// The maximum number of times that the schema can occur in one object, if it is bounded.
    occurrences: Option<u64>,
    /// The path of the outermost enclosing list whose `x-kubernetes-list-type` is not `map`. The
    /// items of such a list cannot be matched with those of the old object, so rules below the list
    /// may not use `oldSelf`.
    uncorrelated: Option<&'a FieldPath<'a>>,
}

/// The result of compiling one expression.
enum Compiled {
    Valid {
        cost: u64,
    },
    WrongType,
    /// The expression does not compile, and this message says why.
    Failed(String),
}

struct Compiler<'a> {
    errors: &'a mut ErrorList,
    /// Limits the total size of the CRD's compiled regular expressions.
    patterns: &'a mut Patterns,
    /// The estimated cost of all expressions so far.
    total: u64,
}

impl Compiler<'_> {
    /// Validates the rules of `schema` and of all schemas below it. `at` is its field path.
    fn validate_schema<'a>(
        &mut self,
        schema: &Structural,
        mut position: Position<'a>,
        at: &'a FieldPath<'a>,
    ) {
        if !schema.rules.is_empty() {
            let self_type = schema.cel_type(position.is_root);
            // Without a bound, assume as many occurrences as fit into one request.
            let occurrences = position
                .occurrences
                .unwrap_or_else(|| schema.max_occurrences());
            let list = at.child("x-kubernetes-validations");
            for (index, rule) in schema.rules.iter().enumerate() {
                let at = list.index(index);
                self.validate_rule(rule, &self_type, occurrences, position.uncorrelated, &at);
                // The path may use the notation `['a.b']`.
                let allows_brackets = true;
                if let Some(path) = non_empty(&rule.source.field_path)
                    && schema.field(path, allows_brackets, &Path::root()).is_err()
                {
                    self.errors
                        .invalid(&at.child("fieldPath"), path, "must be a valid path");
                }
            }
        }
        position.is_root = false;
        for (name, property) in &schema.properties {
            self.validate_schema(property, position, &at.child("properties").key(name));
        }
        // A property occurs as often as its parent. The values of a map or a list occur up to
        // `maxProperties` or `maxItems` times as often.
        position.occurrences = match (position.occurrences, schema.max_size()) {
            (Some(occurrences), Some(size)) => Some(occurrences.saturating_mul(size)),
            _ => None,
        };
        if let Some(Additional::Of(values)) = &schema.additional {
            self.validate_schema(values, position, &at.child("additionalProperties"));
        }
        if let Some(items) = &schema.items {
            if position.uncorrelated.is_none() && !matches!(schema.list, List::Map(_)) {
                position.uncorrelated = Some(at);
            }
            self.validate_schema(items, position, &at.child("items"));
        }
    }

    /// Checks one rule: its expression's type and cost, its use of `oldSelf`, and its
    /// `messageExpression`. `self_type` is the CEL type of the value that the rule validates.
    fn validate_rule(
        &mut self,
        rule: &Rule,
        self_type: &Type,
        occurrences: u64,
        uncorrelated: Option<&FieldPath>,
        at: &FieldPath,
    ) {
        // `source` is the rule's text and options from the CRD. `parsed` holds the syntax trees of
        // its `rule` and its `messageExpression`.
        let (source, parsed) = (&rule.source, rule.parsed());
        // An empty rule is already reported by the `schema` module.
        if source.rule.trim().is_empty() {
            return;
        }
        let old_self_type = if rule.optional_old_self() {
            Type::Optional(self_type.clone().into())
        } else {
            self_type.clone()
        };
        let variables = [("self", self_type.clone()), ("oldSelf", old_self_type)];
        let expression_at = at.child("rule");
        match self.compile(&parsed.rule, &variables, "bool") {
            // The cost is at least 1, because even a rule that is only a literal takes time to run.
            Compiled::Valid { cost } => self.add_cost(
                "estimated rule cost",
                cost.max(1).saturating_mul(occurrences),
                &expression_at,
            ),
            Compiled::WrongType => self.errors.invalid(
                &expression_at,
                source.rule.as_str(),
                "cel expression must evaluate to a bool",
            ),
            Compiled::Failed(why) => {
                self.errors
                    .invalid(&expression_at, source.rule.as_str(), why);
                return;
            }
        }
        // A transition rule is one that reads `oldSelf`.
        if parsed.transition
            && let Some(list) = uncorrelated
        {
            let detail = format!(
                "oldSelf cannot be used on the uncorrelatable portion of the schema within {}",
                list.path()
            );
            self.errors
                .invalid(&expression_at, source.rule.as_str(), detail);
        }
        if !parsed.transition
            && let Some(set) = source.optional_old_self
        {
            self.errors.invalid(
                &at.child("optionalOldSelf"),
                set,
                "may not be set if oldSelf is not used in rule",
            );
        }
        if let Some(message) = &parsed.message {
            let expression_at = at.child("messageExpression");
            let shown = source.message_expression.as_deref();
            match self.compile(message, &variables, "string") {
                Compiled::Valid { cost } => {
                    self.add_cost("estimated messageExpression cost", cost, &expression_at)
                }
                Compiled::WrongType => self.errors.invalid(
                    &expression_at,
                    shown,
                    "messageExpression must evaluate to a string",
                ),
                Compiled::Failed(why) => {
                    self.errors
                        .invalid(&expression_at, shown, format!("messageExpression {why}"))
                }
            }
        }
    }

    /// Checks a parsed expression against the `variables` and the `wanted` result type.
    fn compile(
        &mut self,
        program: &Result<Program, CompileError>,
        variables: &[(&str, Type)],
        wanted: &str,
    ) -> Compiled {
        let checked = program
            .as_ref()
            .map_err(CompileError::clone)
            .and_then(|program| program.check(variables, self.patterns));
        match checked {
            Ok(checked) if checked.result.may_be(wanted) => Compiled::Valid { cost: checked.cost },
            Ok(_) => Compiled::WrongType,
            Err(why) => Compiled::Failed(format!("compilation failed: ERROR: {why}")),
        }
    }

    fn add_cost(&mut self, description: &str, cost: u64, at: &FieldPath) {
        self.total = self.total.saturating_add(cost);
        self.check_limit(description, cost, MAX_RULE_COST, at);
    }

    fn check_limit(&mut self, description: &str, cost: u64, max_cost: u64, at: &FieldPath) {
        if cost <= max_cost {
            return;
        }
        let ratio = cost as f64 / max_cost as f64;
        let factor = if ratio > 100.0 {
            "more than 100".to_owned()
        } else if ratio < 1.5 {
            format!("{ratio:.6}")
        } else {
            format!("{ratio:.1}")
        };
        let detail = format!(
            "{description} exceeds budget by factor of {factor}x (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
        );
        self.errors.forbidden(at, detail);
    }
}
