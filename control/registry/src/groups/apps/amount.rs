//! Validates values that are either a number of pods or a percentage, such as `maxSurge`.
//!
//! Follows `ValidatePositiveIntOrPercent` and `IsNotMoreThan100Percent` of
//! `pkg/apis/apps/validation`.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;

use crate::validation::error_list::{ErrorList, FieldPath};

/// Returns the number in `3` or `"25%"`, or `None` for a malformed percentage.
pub fn amount(value: &IntOrString) -> Option<i32> {
    match value {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(text) => {
            let digits = text.strip_suffix('%')?;
            digits
                .bytes()
                .all(|byte| byte.is_ascii_digit())
                .then(|| digits.parse().ok())
                .flatten()
        }
    }
}

/// Reports a negative number or a malformed percentage.
pub fn count_or_percent(errors: &mut ErrorList, value: &IntOrString, at: &FieldPath) {
    match (value, amount(value)) {
        (IntOrString::Int(number), _) => errors.not_negative(at, i64::from(*number)),
        (IntOrString::String(text), None) => errors.invalid(
            at,
            text.as_str(),
            "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')",
        ),
        (IntOrString::String(_), Some(_)) => {}
    }
}

pub fn at_most_100_percent(errors: &mut ErrorList, value: &IntOrString, at: &FieldPath) {
    if matches!(value, IntOrString::String(_)) && amount(value).is_some_and(|percent| percent > 100)
    {
        errors.invalid(at, json!(value), "must not be greater than 100%");
    }
}
