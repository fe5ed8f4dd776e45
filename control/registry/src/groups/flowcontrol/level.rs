//! Defaults and validation of PriorityLevelConfigurations.

use caravel_api::{FieldErrors, ObjectMetaExt};
use k8s_openapi::api::flowcontrol::v1::{
    LimitedPriorityLevelConfiguration, PriorityLevelConfiguration, QueuingConfiguration,
};

use super::defaults::{CATCH_ALL, EXEMPT, LEVELS};
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, omit_empty};
use crate::validation::names::inclusive_range;

const QUEUES_MAX: i32 = 10_000_000;
/// The number of hash bits that shuffle sharding can use to choose a flow's queues.
const HASH_BITS: f64 = 60.0;

impl Strategy for PriorityLevelConfiguration {
    const TRACKS_GENERATION: bool = true;

    fn apply_defaults(&mut self) {
        if let Some(exempt) = &mut self.spec.exempt {
            exempt.nominal_concurrency_shares.get_or_insert(0);
            exempt.lendable_percent.get_or_insert(0);
        }
        let Some(limited) = &mut self.spec.limited else {
            return;
        };
        limited.nominal_concurrency_shares.get_or_insert(30);
        limited.lendable_percent.get_or_insert(0);
        if let Some(queuing) = &mut limited.limit_response.queuing {
            for (field, default) in [
                (&mut queuing.queues, 64),
                (&mut queuing.hand_size, 8),
                (&mut queuing.queue_length_limit, 50),
            ] {
                // A zero counts as unset, as in Go.
                omit_empty(field);
                field.get_or_insert(default);
            }
        }
    }

    standard_methods!(prepare_create, prepare_update, increments_generation);

    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        self.metadata.clone_from(&old.metadata);
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let spec = &self.spec;
        let at = FieldPath::Root.child("spec");
        let name = self.metadata.name();
        errors.one_of(&at.child("type"), Some(&spec.type_), &["Exempt", "Limited"]);
        let is_exempt = spec.type_ == "Exempt";
        if (name == EXEMPT) != is_exempt {
            errors.invalid(
                &at.child("type"),
                spec.type_.as_str(),
                "must be 'Exempt' if and only if `name` is 'exempt'",
            );
        }
        match (&spec.limited, is_exempt) {
            (Some(config), false) => validate_limited(&mut errors, config, &at.child("limited")),
            (Some(_), true) => errors.forbidden(
                &at.child("limited"),
                "must be nil if the type is not Limited",
            ),
            (None, false) => errors.required(
                &at.child("limited"),
                "must not be empty when type is Limited",
            ),
            (None, true) => {}
        }
        match &spec.exempt {
            Some(exempt) if is_exempt => validate_shares(
                &mut errors,
                exempt.nominal_concurrency_shares,
                exempt.lendable_percent,
                &at.child("exempt"),
            ),
            Some(_) => errors.forbidden(&at.child("exempt"), "must be nil if the type is Limited"),
            None => {}
        }
        // `LEVELS` has the built-in priority levels.
        let is_default = || {
            LEVELS
                .iter()
                .any(|level| level.metadata.name == self.metadata.name && level.spec == *spec)
        };
        if name == CATCH_ALL && !is_default() {
            errors.invalid_without_value(&at, "spec of 'catch-all' must equal the fixed value");
        }
        errors.into_errors()
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let conditions = self
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        super::schema::condition_types(conditions.map(|condition| &condition.type_).collect())
    }
}

fn validate_shares(
    errors: &mut ErrorList,
    shares: Option<i32>,
    lendable: Option<i32>,
    at: &FieldPath,
) {
    errors.not_negative(
        &at.child("nominalConcurrencyShares"),
        shares.unwrap_or(0).into(),
    );
    validate_range(errors, lendable, 0, 100, &at.child("lendablePercent"));
}

fn validate_range(errors: &mut ErrorList, value: Option<i32>, min: i32, max: i32, at: &FieldPath) {
    if let Some(value) = value.filter(|value| !(min..=max).contains(value)) {
        errors.invalid(at, value, inclusive_range(min.into(), max.into()));
    }
}

fn validate_limited(
    errors: &mut ErrorList,
    level: &LimitedPriorityLevelConfiguration,
    at: &FieldPath,
) {
    validate_shares(
        errors,
        level.nominal_concurrency_shares,
        level.lendable_percent,
        at,
    );
    errors.not_negative(
        &at.child("borrowingLimitPercent"),
        level.borrowing_limit_percent.unwrap_or(0).into(),
    );
    let (response, at) = (&level.limit_response, at.child("limitResponse"));
    errors.one_of(
        &at.child("type"),
        Some(&response.type_),
        &["Queue", "Reject"],
    );
    let at = at.child("queuing");
    match (response.type_.as_str(), &response.queuing) {
        ("Queue", Some(config)) => validate_queuing(errors, config, &at),
        ("Queue", None) => errors.required(
            &at,
            "must not be empty if limited.limitResponse.type is Queue",
        ),
        ("Reject", Some(_)) => {
            errors.forbidden(&at, "must be nil if limited.limitResponse.type is Reject")
        }
        _ => {}
    }
}

fn validate_queuing(errors: &mut ErrorList, config: &QueuingConfiguration, at: &FieldPath) {
    let (queues, hand) = (config.queues.unwrap_or(1), config.hand_size.unwrap_or(1));
    validate_range(
        errors,
        config.queue_length_limit,
        1,
        i32::MAX,
        &at.child("queueLengthLimit"),
    );
    validate_range(errors, config.queues, 1, QUEUES_MAX, &at.child("queues"));
    validate_range(errors, config.hand_size, 1, queues, &at.child("handSize"));
    if f64::from(queues).log2() * f64::from(hand) > HASH_BITS {
        let why = format!(
            "required entropy bits of deckSize {queues} and handSize {hand} should not be greater than {HASH_BITS}"
        );
        errors.invalid(&at.child("handSize"), hand, why);
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has the request, a JSON merge patch of `base`, and a part of
    // the expected error, which is empty if the write is valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn levels_are_validated() {
        let base = json!({"metadata": {"name": "a"}, "spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": {}}}}});
        assert_errors("PriorityLevelConfiguration", &base, &[
            (Create, json!({}), ""),
            (Create, json!({"metadata": {"name": "catch-all"}}), "fixed value"),
            (Create, json!({"spec": {"type": "Exempt", "limited": null}}), "if and only if"),
            (Create, json!({"spec": {"limited": {"lendablePercent": 101}}}), "lendablePercent"),
            // The default hand size of 8 exceeds 4 queues, and needs 80 hash bits for 1024 queues.
            (Create, json!({"spec": {"limited": {"limitResponse": {"queuing": {"queues": 4}}}}}), "handSize"),
            (Create, json!({"spec": {"limited": {"limitResponse": {"queuing": {"queues": 1024}}}}}), "entropy"),
            (Create, json!({"spec": {"limited": {"limitResponse": {"type": "Reject"}}}}), "queuing: Forbidden"),
        ]);
    }
}
