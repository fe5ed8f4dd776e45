//! Validates the defaults in a CRD's schema. Each default must be a valid value of its field.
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
    error_list: &mut ErrorList,
    allowance: &mut Allowance,
    schema: &Structural,
    is_resource: bool,
    in_meta: bool,
    at: &FieldPath,
) {
    if let Some(default) = &schema.default {
        let at = at.child("default");
        // `prune_part` removes the unknown fields from the copy, and returns their paths.
        let mut pruned = default.clone();
        if !in_meta && !schema.prune_part(&mut pruned).is_empty() {
            error_list.invalid(&at, default.clone(), "must not have unknown fields");
        }
        let path = at.path();
        // `judge` validates a value against the OpenAPI schema, and `fill` applies nested defaults.
        let mut errors = schema.judge(default, None, &path);
        if let Some(remaining_bytes) = &mut allowance.remaining_bytes
            && let Err(why) = schema.fill(&mut pruned, remaining_bytes)
        {
            error_list.forbidden(&at, why.to_string());
            allowance.remaining_bytes = None;
        }
        if errors.is_empty()
            && allowance.remaining_bytes.is_some()
            && let Some(budget) = &mut allowance.budget
        {
            // Evaluate the CEL rules.
            errors = schema.broken_rules(&pruned, None, &path, budget);
            allowance.budget.take_if(|_| !errors.is_empty());
        }
        errors.into_iter().for_each(|error| error_list.push(error));
        for error in schema.duplicates(default, &path) {
            error_list.push(error);
        }
    }
    if let Some(items) = &schema.items {
        walk(
            error_list,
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
            error_list,
            allowance,
            property,
            property.embedded,
            in_meta,
            &properties_at.key(name),
        );
    }
}
