//! Validates the CEL rules of a CRD (`x-kubernetes-validations`). Each must compile against its
//! schema, and their estimated cost must be within limits.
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
    compiler.node(
        schema,
        Position {
            root: true,
            occurrences: Some(1),
            uncorrelated: None,
        },
        at,
    );
    let description = "x-kubernetes-validations estimated rule & messageExpression cost total for entire OpenAPIv3 schema";
    compiler.check_limit(description, compiler.total, MAX_SCHEMA_COST, at);
}

/// The position of a schema node within the CRD's schema.
#[derive(Clone, Copy)]
struct Position<'a> {
    root: bool,
    /// The maximum number of times that the node can occur in one object, if the schema bounds it.
    occurrences: Option<u64>,
    /// The path of the outermost enclosing list whose `x-kubernetes-list-type` is not `map`. The
    /// items of such a list cannot be matched with those of the old object, so rules below the list
    /// may not use `oldSelf`.
    uncorrelated: Option<&'a FieldPath<'a>>,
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
    fn node<'a>(&mut self, schema: &Structural, mut position: Position<'a>, at: &'a FieldPath<'a>) {
        if !schema.rules.is_empty() {
            let self_type = schema.cel_type(position.root);
            // Without a bound, assume as many occurrences as fit into one request.
            let occurrences = position
                .occurrences
                .unwrap_or_else(|| schema.max_occurrences());
            let list = at.child("x-kubernetes-validations");
            for (index, rule) in schema.rules.iter().enumerate() {
                let at = list.index(index);
                self.rule(rule, &self_type, occurrences, position.uncorrelated, &at);
                // `true` allows the notation `['a.b']` in the path.
                if let Some(path) = non_empty(&rule.source.field_path)
                    && schema.field(path, true, &Path::root()).is_err()
                {
                    self.errors
                        .invalid(&at.child("fieldPath"), path, "must be a valid path");
                }
            }
        }
        position.root = false;
        for (name, property) in &schema.properties {
            self.node(property, position, &at.child("properties").key(name));
        }
        // The values of a map or a list occur up to `maxProperties` or `maxItems` times.
        position.occurrences = position
            .occurrences
            .zip(schema.max_size())
            .map(|(a, b)| a.saturating_mul(b));
        if let Some(Additional::Of(values)) = &schema.additional {
            self.node(values, position, &at.child("additionalProperties"));
        }
        if let Some(items) = &schema.items {
            if !matches!(schema.list, List::Map(_)) {
                position.uncorrelated.get_or_insert(at);
            }
            self.node(items, position, &at.child("items"));
        }
    }

    fn rule(
        &mut self,
        rule: &Rule,
        self_type: &Type,
        occurrences: u64,
        uncorrelated: Option<&FieldPath>,
        at: &FieldPath,
    ) {
        let (source, parsed) = (&rule.source, rule.parsed());
        // An empty rule is already reported by the `schema` module.
        if source.rule.trim().is_empty() {
            return;
        }
        let old = if rule.optional_old_self() {
            Type::Optional(self_type.clone().into())
        } else {
            self_type.clone()
        };
        let variables = [("self", self_type.clone()), ("oldSelf", old)];
        let expression_at = at.child("rule");
        match self.cost(&parsed.rule, &variables, "bool") {
            // The cost is at least 1, because even a rule that is only a literal takes time to run.
            Ok(Some(cost)) => self.add_cost(
                "estimated rule cost",
                cost.max(1).saturating_mul(occurrences),
                &expression_at,
            ),
            Ok(None) => self.errors.invalid(
                &expression_at,
                source.rule.as_str(),
                "cel expression must evaluate to a bool",
            ),
            Err(why) => {
                return self
                    .errors
                    .invalid(&expression_at, source.rule.as_str(), why);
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
            let (expression_at, shown) = (
                at.child("messageExpression"),
                source.message_expression.as_deref(),
            );
            match self.cost(message, &variables, "string") {
                Ok(Some(cost)) => {
                    self.add_cost("estimated messageExpression cost", cost, &expression_at)
                }
                Ok(None) => self.errors.invalid(
                    &expression_at,
                    shown,
                    "messageExpression must evaluate to a string",
                ),
                Err(why) => {
                    self.errors
                        .invalid(&expression_at, shown, format!("messageExpression {why}"))
                }
            }
        }
    }

    /// Returns the estimated cost of an expression, or `None` if its type is not the `wanted` one.
    fn cost(
        &mut self,
        program: &Result<Program, CompileError>,
        variables: &[(&str, Type)],
        wanted: &str,
    ) -> Result<Option<u64>, String> {
        let checked = program
            .as_ref()
            .map_err(CompileError::clone)
            .and_then(|program| program.check(variables, self.patterns));
        let checked = checked.map_err(|why| format!("compilation failed: ERROR: {why}"))?;
        Ok(checked.result.may_be(wanted).then_some(checked.cost))
    }

    fn add_cost(&mut self, description: &str, cost: u64, at: &FieldPath) {
        self.total = self.total.saturating_add(cost);
        self.check_limit(description, cost, MAX_RULE_COST, at);
    }

    fn check_limit(&mut self, description: &str, cost: u64, max_cost: u64, at: &FieldPath) {
        let factor = match cost as f64 / max_cost as f64 {
            ..=1.0 => return,
            factor if factor > 100.0 => "more than 100".to_owned(),
            factor if factor < 1.5 => format!("{factor:.6}"),
            factor => format!("{factor:.1}"),
        };
        let detail = format!(
            "{description} exceeds budget by factor of {factor}x (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
        );
        self.errors.forbidden(at, detail);
    }
}
