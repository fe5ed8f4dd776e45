//! Evaluates a schema's CEL rules (`x-kubernetes-validations`) on a value.
//!
//! A rule without `oldSelf` is skipped for a value that an update leaves unchanged (ratcheting).
//! Follows `apiextensions-apiserver/pkg/apiserver/schema/cel/validation.go`.
//!
//! `Structural` is one node of a CRD's structural schema. Its `has_rules` is true if that node or a
//! node below it has rules.

use std::ops::ControlFlow;

use caravel_api::{FieldError, Path};
use caravel_cel::{Budget, Failure, Value as CelValue, with_stack};
use serde_json::Value;

use super::lists::OldItems;
use super::{MAX_ERRORS, Rule, Structural};

/// A longer result of a `messageExpression` is ignored, and a longer string value is not quoted in
/// an error.
const MAX_MESSAGE_BYTES: usize = 5 << 10;

/// One value, as JSON and as CEL.
#[derive(Clone, Copy)]
struct Pair<'a> {
    json: &'a Value,
    cel: &'a CelValue,
}

impl Structural {
    /// Returns an error for each rule that `value` violates. On an update, `old` is the previous
    /// value.
    pub fn broken_rules(
        &self,
        value: &Value,
        old: Option<&Value>,
        path: &Path,
        budget: &mut Budget,
    ) -> Vec<FieldError> {
        if !self.has_rules {
            return Vec::new();
        }
        with_stack(|| {
            let new_cel = self.cel_value(value);
            let old_cel = old.map(|old| self.cel_value(old));
            let new = Pair {
                json: value,
                cel: &new_cel,
            };
            let old = old
                .zip(old_cel.as_ref())
                .map(|(json, cel)| Pair { json, cel });
            let mut run = Validation {
                budget,
                errors: Vec::new(),
            };
            let unchanged = false;
            // The errors are returned even if the walk has stopped early.
            let _ = run.check_node(self, new, old, unchanged, path);
            run.errors
        })
    }
}

struct Validation<'a> {
    budget: &'a mut Budget,
    errors: Vec<FieldError>,
}

fn member<'a>(pair: Pair<'a>, key: &str) -> Option<Pair<'a>> {
    let (json, cel) = pair.json.get(key).zip(pair.cel.member(key))?;
    Some(Pair { json, cel })
}

fn item(pair: Pair<'_>, at: usize) -> Option<Pair<'_>> {
    let (json, cel) = pair.json.get(at).zip(pair.cel.item(at))?;
    Some(Pair { json, cel })
}

impl Validation<'_> {
    /// Evaluates the rules of `schema` and of its descendants. `unchanged` is true if the update
    /// left an enclosing value unchanged. Breaks after a fatal failure or too many errors.
    fn check_node(
        &mut self,
        schema: &Structural,
        new: Pair,
        old: Option<Pair>,
        unchanged: bool,
        path: &Path,
    ) -> ControlFlow<()> {
        if !schema.has_rules || new.json.is_null() {
            return ControlFlow::Continue(());
        }
        let old = old.filter(|old| !old.json.is_null());
        let unchanged = unchanged || old.is_some_and(|old| old.json == new.json);
        // Evaluate this node's own rules. One that cannot be evaluated is reported as an error too.
        for rule in &schema.rules {
            match self.check_rule(schema, rule, new, old, unchanged, path) {
                Ok(None) => {}
                Ok(Some(violation)) => self.errors.push(violation),
                Err(failure) => {
                    let detail = explain(&failure, rule);
                    self.errors
                        .push(FieldError::invalid(path, schema.kind.name(), detail));
                    if failure.is_fatal() {
                        return ControlFlow::Break(());
                    }
                }
            }
            if self.errors.len() >= MAX_ERRORS {
                return ControlFlow::Break(());
            }
        }
        // Descend into the members of an object, and then into the items of a list.
        if let Some(members) = new.json.as_object() {
            for key in members.keys() {
                if let Some(child_schema) = schema.child(key)
                    && child_schema.has_rules
                    && let Some(new_member) = member(new, key)
                {
                    let old_member = old.and_then(|old| member(old, key));
                    let member_path = schema.path_to(path, key);
                    self.check_node(
                        child_schema,
                        new_member,
                        old_member,
                        unchanged,
                        &member_path,
                    )?;
                }
            }
        }
        if let Some(child_schema) = schema.items.as_deref()
            && child_schema.has_rules
        {
            // Pair each item with the old item that has the same keys. Only a `map` list has keys.
            let old_items = OldItems::new(&schema.list, old.map(|old| old.json));
            let mut at = 0;
            while let Some(new_item) = item(new, at) {
                let old_item = old.and_then(|old| item(old, old_items.index(new_item.json)?));
                self.check_node(child_schema, new_item, old_item, unchanged, &path.index(at))?;
                at += 1;
            }
        }
        ControlFlow::Continue(())
    }

    /// Evaluates one rule. Returns `Ok(Some(..))` if the rule is violated, and `Err` if it cannot
    /// be evaluated.
    fn check_rule(
        &mut self,
        schema: &Structural,
        rule: &Rule,
        new: Pair,
        old: Option<Pair>,
        unchanged: bool,
        path: &Path,
    ) -> Result<Option<FieldError>, Failure> {
        let parsed = rule.parsed();
        let mut old_self = old.map(|old| old.cel.clone());
        if rule.optional_old_self() {
            old_self = Some(CelValue::optional(old_self));
        }
        // A transition rule is one that reads `oldSelf`, so it is skipped if there is no old value.
        // Any other rule is skipped if the update left the value unchanged.
        let skipped = if parsed.transition {
            old_self.is_none()
        } else {
            unchanged
        };
        if skipped {
            return Ok(None);
        }
        let mut variables = vec![("self", new.cel.clone())];
        variables.extend(old_self.map(|value| ("oldSelf", value)));
        let program = parsed
            .rule
            .as_ref()
            .map_err(|why| Failure::Error(format!("rule compile error: {why}")))?;
        if matches!(
            program.evaluate(&variables, self.budget)?,
            CelValue::Bool(true)
        ) {
            return Ok(None);
        }
        // The rule is violated. The error's text is the result of `messageExpression`, if that is
        // one short line. Otherwise it is the rule's `message`, or else the rule itself.
        let usable =
            |text: &str| (1..=MAX_MESSAGE_BYTES).contains(&text.len()) && !text.contains('\n');
        let expression = match &parsed.message {
            Some(Ok(compiled)) => Some(compiled),
            Some(Err(_)) | None => None,
        };
        let detail = match expression.map(|compiled| compiled.evaluate(&variables, self.budget)) {
            Some(Ok(CelValue::Text(text))) if usable(text.trim()) => text.trim().to_owned(),
            Some(Err(failure)) if failure.is_fatal() => return Err(failure),
            _ => message(rule).map_or_else(
                || format!("failed rule: {}", rule.source.rule.trim()),
                str::to_owned,
            ),
        };
        Ok(Some(violation_error(schema, rule, new.json, path, detail)))
    }
}

/// Builds the error for a `value` at `path` that violates `rule`.
fn violation_error(
    schema: &Structural,
    rule: &Rule,
    value: &Value,
    path: &Path,
    detail: String,
) -> FieldError {
    // Report the error at the rule's `fieldPath`, if it has one.
    let allows_brackets = true;
    let field_path = rule.source.field_path.as_deref();
    let field = field_path.and_then(|text| schema.field(text, allows_brackets, path).ok());
    let path = field.as_ref().map_or(path, |(_, path)| path);
    let error = match rule.source.reason.as_deref() {
        Some("FieldValueRequired") => FieldError::required(path, detail),
        Some("FieldValueForbidden") => FieldError::forbidden(path, detail),
        Some("FieldValueDuplicate") => FieldError {
            detail,
            ..FieldError::duplicate(path, "")
        },
        _ => FieldError::invalid(path, "", detail),
    };
    let is_short_scalar = match value {
        Value::Object(_) | Value::Array(_) => false,
        Value::String(text) => text.len() <= MAX_MESSAGE_BYTES,
        _ => true,
    };
    FieldError {
        value: is_short_scalar.then(|| value.clone()),
        ..error
    }
}

fn message(rule: &Rule) -> Option<&str> {
    rule.source
        .message
        .as_deref()
        .map(str::trim)
        .filter(|text| !text.is_empty())
}

fn explain(failure: &Failure, rule: &Rule) -> String {
    let name = message(rule).unwrap_or(rule.source.rule.trim());
    match failure {
        Failure::Error(_) | Failure::Variable(_) => format!("{failure} evaluating rule: {name}"),
        Failure::NoSuchOverload => format!(
            "'{failure}': call arguments did not match a supported operator, function or macro signature for rule: {name}"
        ),
        Failure::CallLimit => format!(
            "'{failure}': no further validation rules will be run due to call cost exceeds limit for rule: {name}"
        ),
        Failure::OutOfBudget | Failure::TimeLimit => failure.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn broken(schema: &Value, new: Value, old: Option<Value>) -> String {
        let schema = Structural::read(&serde_json::from_value(schema.clone()).unwrap()).unwrap();
        let errors = schema.broken_rules(
            &new,
            old.as_ref(),
            &Path::new("spec"),
            &mut Budget::default(),
        );
        errors
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("\n")
    }

    #[test]
    fn rules_see_typed_values_and_errors_have_upstreams_messages() {
        // In CEL, the fields `a-b` and `in` are escaped as `a__dash__b` and `__in__`. Lists of the
        // type `set` are compared in any order. An empty `expected` means that there is no error.
        for (rule, expected) in [
            (
                json!({"rule": "self.a__dash__b / 2.0 == 0.5 && self.__in__ == b'a' && !has(self.nothing)"}),
                "",
            ),
            (
                json!({"rule": "self.day + self.wait == timestamp('2020-01-03T00:00:00Z')"}),
                "",
            ),
            (
                json!({"rule": "self.set + [2, 3] == [3, 2, 1] && self.set != [1, 1]"}),
                "",
            ),
            // Without an old value, a rule that reads `oldSelf` is skipped.
            (json!({"rule": "self != oldSelf && false"}), ""),
            (
                json!({"rule": "oldSelf.hasValue()", "optionalOldSelf": true}),
                "spec: Invalid value: failed rule: oldSelf.hasValue()",
            ),
            (
                json!({"rule": "self.gone"}),
                r#"spec: Invalid value: "object": no such key: gone evaluating rule: self.gone"#,
            ),
            (
                json!({"rule": "false", "messageExpression": "self.gone", "message": "m", "fieldPath": "['a-b']", "reason": "FieldValueRequired"}),
                "spec.a-b: Required value: m",
            ),
        ] {
            let text = |format| json!({"type": "string", "format": format});
            let schema = json!({"type": "object", "x-kubernetes-validations": [rule], "properties": {
                "a-b": {"type": "number"}, "in": text("byte"), "day": text("date"), "wait": text("duration"),
                "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "integer"}}}});
            let value = json!({"a-b": 1, "in": "YQ==", "day": "2020-01-01", "wait": "2 days", "set": [1, 2], "nothing": null});
            assert_eq!(broken(&schema, value, None), expected, "{rule}");
        }
    }

    #[test]
    fn old_items_are_found_by_key_and_ratcheted() {
        let schema = json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"], "items": {"type": "object",
            "properties": {"n": {"type": "integer", "x-kubernetes-validations": [{"rule": "self < 5"}, {"rule": "self >= oldSelf"}]}}}});
        let old = json!([{"k": 1, "n": 9}, {"k": 2, "n": 3}]);
        let new = json!([{"k": 2, "n": 2}, {"k": 1, "n": 9}, {"k": 3, "n": 9}]);
        // Key 2 has decreased. Keys 1 and 3 both violate `self < 5`, but key 1 is unchanged.
        assert_eq!(
            broken(&schema, new, Some(old)),
            "spec[0].n: Invalid value: 2: failed rule: self >= oldSelf\nspec[2].n: Invalid value: 9: failed rule: self < 5"
        );
    }

    #[test]
    fn rules_share_one_budget() {
        let schema = json!({"type": "string", "x-kubernetes-validations": vec![json!({"rule": "self.contains('a')"}); 200]});
        // The 200 rules each search 1 MiB. The first that exceeds the budget ends the validation.
        let got = broken(&schema, "a".repeat(1 << 20).into(), None);
        assert_eq!(
            got.matches("running out of cost budget").count(),
            1,
            "{got}"
        );
    }
}
