//! Validates the defaults in a CRD's schema. Each default must be a valid value of its field:
//!
//! 1. It has no unknown fields, except within `apiVersion`, `kind` or `metadata`.
//! 2. It satisfies the field's OpenAPI schema.
//! 3. It stays within the size limit when the defaults of its own fields are filled in.
//! 4. The filled-in value satisfies the CEL rules.
//! 5. Its lists of the type `set` or `map` have no duplicates.
//!
//! Follows `apiextensions-apiserver/pkg/apiserver/schema/defaulting/validation.go`.

use caravel_cel::Budget;
use caravel_schema::Structural;
use caravel_schema::structural::{MAX_DEFAULTED, META_FIELDS};

use crate::validation::error_list::{ErrorList, FieldPath};

/// The size limit and the CEL cost budget that all defaults of a schema share. Each field becomes
/// `None` once the check that uses it has reported an error, and that check is then skipped for the
/// remaining defaults.
struct Allowance {
    remaining_bytes: Option<usize>,
    budget: Option<Budget>,
}

/// Validates all defaults. The schema's CEL rules are evaluated on them only if `rules_compiled` is
/// set.
pub(super) fn validate(
    errors: &mut ErrorList,
    schema: &Structural,
    rules_compiled: bool,
    at: &FieldPath,
) {
    let allowance = &mut Allowance {
        remaining_bytes: Some(MAX_DEFAULTED),
        budget: rules_compiled.then(Budget::default),
    };
    let (is_resource, in_meta) = (true, false);
    walk(errors, allowance, schema, is_resource, in_meta, at);
}

/// Validates the defaults in `schema` and below it. `is_resource` is true if `schema` describes a
/// whole Kubernetes object, at the root or embedded. `in_meta` is true within such an object's
/// `apiVersion`, `kind` or `metadata`.
fn walk(
    errors: &mut ErrorList,
    allowance: &mut Allowance,
    schema: &Structural,
    is_resource: bool,
    in_meta: bool,
    at: &FieldPath,
) {
    validate_own_default(errors, allowance, schema, in_meta, at);
    if let Some(items) = &schema.items {
        walk(
            errors,
            allowance,
            items,
            items.embedded,
            in_meta,
            &at.child("items"),
        );
    }
    let properties_at = at.child("properties");
    for (name, property) in &schema.properties {
        let in_meta = in_meta || (is_resource && META_FIELDS.contains(&&**name));
        walk(
            errors,
            allowance,
            property,
            property.embedded,
            in_meta,
            &properties_at.key(name),
        );
    }
}

/// Runs the five checks on the default of `schema` itself, if it has one.
fn validate_own_default(
    errors: &mut ErrorList,
    allowance: &mut Allowance,
    schema: &Structural,
    in_meta: bool,
    schema_at: &FieldPath,
) {
    let Some(default) = &schema.default else {
        return;
    };
    let at = schema_at.child("default");
    let mut filled_in = default.clone();
    if !in_meta {
        let unknown_fields = schema.prune_part(&mut filled_in);
        if !unknown_fields.is_empty() {
            errors.invalid(&at, default.clone(), "must not have unknown fields");
        }
    }

    let path = at.path();
    let schema_violations = schema.judge(default, None, &path);
    let satisfies_schema = schema_violations.is_empty();

    if let Some(remaining_bytes) = &mut allowance.remaining_bytes {
        let fill_result = schema.fill(&mut filled_in, remaining_bytes);
        if let Err(too_large) = fill_result {
            errors.forbidden(&at, too_large.to_string());
            allowance.remaining_bytes = None;
        }
    }
    let is_filled_in = allowance.remaining_bytes.is_some();
    for violation in schema_violations {
        errors.push(violation);
    }

    if satisfies_schema
        && is_filled_in
        && let Some(budget) = &mut allowance.budget
    {
        let broken_rules = schema.broken_rules(&filled_in, None, &path, budget);
        if !broken_rules.is_empty() {
            allowance.budget = None;
        }
        for broken_rule in broken_rules {
            errors.push(broken_rule);
        }
    }

    for duplicate in schema.duplicates(default, &path) {
        errors.push(duplicate);
    }
}
