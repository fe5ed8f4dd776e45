//! Evaluates a Job's `successPolicy`, which lets an indexed Job succeed before all of its indexes
//! have succeeded.
//!
//! Follows `pkg/controller/job/success_policy.go`.

use k8s_openapi::api::batch::v1::SuccessPolicy;

use super::indexes::Indexes;

/// If a rule is met, returns the message for the Job's condition.
pub fn met(policy: &SuccessPolicy, completions: i32, succeeded: &Indexes) -> Option<String> {
    if succeeded.is_empty() {
        return None;
    }
    let mut rules = policy.rules.iter();
    let rule = rules.position(
        |rule| match (&rule.succeeded_indexes, rule.succeeded_count) {
            (Some(text), count) => {
                let wanted = Indexes::parse(text, completions);
                let enough = count.unwrap_or(i32::MAX).min(wanted.count());
                !wanted.is_empty() && wanted.count_common(succeeded) >= enough
            }
            (None, Some(count)) => succeeded.count() >= count,
            (None, None) => false,
        },
    )?;
    Some(format!("Matched rules at index {rule}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn rules_are_met_by_indexes_or_their_number() {
        // Each case has a rule, the indexes that have succeeded, and whether the rule is met.
        for (rule, succeeded, expected) in [
            (json!({"succeededIndexes": "0,2-3"}), "0-2", false),
            (json!({"succeededIndexes": "0,2-3"}), "0-3", true),
            (
                json!({"succeededIndexes": "0,2-3", "succeededCount": 1}),
                "1,2",
                true,
            ),
            (
                json!({"succeededIndexes": "0,2-3", "succeededCount": 1}),
                "1",
                false,
            ),
            (json!({"succeededCount": 2}), "1,4", true),
            (json!({"succeededCount": 2}), "", false),
        ] {
            let policy = serde_json::from_value(json!({"rules": [rule]})).unwrap();
            let met = met(&policy, 5, &Indexes::parse(succeeded, 5));
            assert_eq!(met.is_some(), expected, "{rule} of {succeeded:?}");
        }
    }
}
