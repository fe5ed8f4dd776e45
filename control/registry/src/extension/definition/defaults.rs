//! Defaults must be what the schema would take from a user.
//!
//! Follows `apiextensions-apiserver/pkg/apiserver/schema/defaulting/validation.go`.

use caravel_cel::Budget;
use caravel_schema::Structural;
use caravel_schema::structural::{MAX_DEFAULTED, META_FIELDS};

use crate::validation::error_list::{At, ErrorList};

/// What all defaults of a schema share. Each is gone after its first error.
struct Allowance {
    room: Option<usize>,
    budget: Option<Budget>,
}

/// `compiled`: the schema's rules can be run.
pub(super) fn validate(found: &mut ErrorList, schema: &Structural, compiled: bool, at: &At) {
    let left = &mut Allowance {
        room: Some(MAX_DEFAULTED),
        budget: compiled.then(Budget::default),
    };
    walk(found, left, schema, true, false, at);
}

/// `object`: this is a whole object, which has metadata; `in_meta`: what stands here belongs to it.
fn walk(
    found: &mut ErrorList,
    left: &mut Allowance,
    schema: &Structural,
    object: bool,
    in_meta: bool,
    at: &At,
) {
    if let Some(default) = &schema.default {
        let at = at.child("default");
        let mut pruned = default.clone();
        if !in_meta && !schema.prune_part(&mut pruned).is_empty() {
            found.invalid(&at, default.clone(), "must not have unknown fields");
        }
        let path = at.path();
        let mut errors = schema.judge(default, None, &path);
        if let Some(room) = &mut left.room
            && let Err(why) = schema.fill(&mut pruned, room)
        {
            found.forbidden(&at, why.to_string());
            left.room = None;
        }
        if errors.is_empty()
            && left.room.is_some()
            && let Some(budget) = &mut left.budget
        {
            errors = schema.broken_rules(&pruned, None, &path, budget);
            left.budget.take_if(|_| !errors.is_empty());
        }
        errors.into_iter().for_each(|error| found.push(error));
        for error in schema.duplicates(default, &path) {
            found.push(error);
        }
    }
    if let Some(items) = &schema.items {
        walk(
            found,
            left,
            items,
            items.embedded,
            in_meta,
            &at.child("items"),
        );
    }
    let list = at.child("properties");
    for (name, property) in &schema.properties {
        let in_meta = in_meta || (object && META_FIELDS.contains(&&**name));
        walk(
            found,
            left,
            property,
            property.embedded,
            in_meta,
            &list.key(name),
        );
    }
}
