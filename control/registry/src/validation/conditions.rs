//! Validates lists of `metav1.Condition`. Follows `ValidateConditions` of
//! `k8s.io/apimachinery/pkg/apis/meta/v1/validation`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;

/// Go's zero time, in seconds since 1970. The decoder uses it for a required time that is missing.
pub const ZERO_TIME: i64 = -62_135_596_800;
const INVALID_REASON: &str = "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_'";

pub fn validate(
    errors: &mut ErrorList,
    conditions: &Option<Vec<Condition>>,
    max: usize,
    at: &FieldPath,
) {
    errors.no_duplicates(
        at,
        conditions
            .iter()
            .flatten()
            .map(|condition| &condition.type_),
    );
    errors.validate_bounded_list(at, conditions, max, |errors, condition, at| {
        errors.report_problems(
            &at.child("type"),
            &condition.type_,
            names::qualified_name(&condition.type_),
        );
        errors.one_of(
            &at.child("status"),
            Some(&condition.status),
            &["False", "True", "Unknown"],
        );
        errors.not_negative(
            &at.child("observedGeneration"),
            condition.observed_generation.unwrap_or(0),
        );
        if condition.last_transition_time.0.as_second() == ZERO_TIME {
            errors.required(&at.child("lastTransitionTime"), "");
        }
        errors.required_name(&at.child("reason"), &condition.reason, reason_problems);
        errors.at_most_bytes(&at.child("reason"), &condition.reason, 1024);
        errors.at_most_bytes(&at.child("message"), &condition.message, 32 * 1024);
    });
}

fn reason_problems(text: &str) -> names::Problems {
    let valid = text.starts_with(|c: char| c.is_ascii_alphabetic())
        && !text.ends_with([',', ':'])
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_,:".contains(c));
    if valid {
        Vec::new()
    } else {
        vec![INVALID_REASON.to_owned()]
    }
}

/// Whether the condition of this type is `True`.
pub fn is_true(conditions: &Option<Vec<Condition>>, kind: &str) -> bool {
    conditions
        .iter()
        .flatten()
        .any(|condition| condition.type_ == kind && condition.status == "True")
}
