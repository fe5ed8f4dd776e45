//! Checks for every kind that a stored object reads back unchanged, that a second round trip
//! changes nothing, and that writing back what was read is a no-op.

#[path = "support/samples.rs"]
mod samples;

use caravel_registry::{Resource, resource};
use serde_json::Value;

/// Returns a valid object of each kind, as (API version, kind, JSON).
fn all_samples() -> Vec<(&'static str, &'static str, Value)> {
    samples::all_samples(&rcgen::KeyPair::generate().unwrap())
}

fn strategy_of(api_version: &str, kind: &str) -> &'static dyn Resource {
    resource(caravel_api::kinds::by_api_version(api_version, kind).unwrap())
}

#[test]
fn every_kind_reads_back_as_it_was_written() {
    for (api_version, kind, sample) in all_samples() {
        let strategy = strategy_of(api_version, kind);
        let mut created = strategy
            .from_value(sample)
            .unwrap_or_else(|error| panic!("{kind}: {error}"));
        strategy.apply_defaults(&mut *created);
        strategy.prepare_create(&mut *created);
        // An empty list of errors is formatted as "[]".
        assert_eq!(
            strategy.validate(&*created).message(),
            "[]",
            "{api_version} {kind}"
        );
        let stored = strategy.encode_stored(&*created);
        let mut read_back = strategy.decode_stored(&stored).unwrap();
        assert!(
            strategy.same(&*created, &*read_back),
            "{kind}: {} != {}",
            created.to_value(),
            read_back.to_value()
        );
        strategy.apply_defaults(&mut *read_back);
        assert_eq!(
            strategy.encode_stored(&*read_back),
            stored,
            "{api_version} {kind}"
        );

        let mut written_back = strategy.decode(&created.to_vec()).unwrap();
        strategy.apply_defaults(&mut *written_back);
        strategy.prepare_update(&mut *written_back, &*created);
        assert_eq!(
            strategy
                .validate_update(&*written_back, &*created)
                .message(),
            "[]",
            "{api_version} {kind}"
        );
        assert!(
            strategy.same(&*written_back, &*created),
            "{kind}: {} != {}",
            written_back.to_value(),
            created.to_value()
        );
    }
}

#[test]
fn every_kind_has_a_sample() {
    let has_own_rust_type = |resource_type: &&caravel_api::ResourceType| {
        resource_type.is_stored() && resource_type.conversion.is_none()
    };
    for resource_type in caravel_api::KINDS.iter().copied().filter(has_own_rust_type) {
        assert!(
            all_samples()
                .iter()
                .any(
                    |(api_version, kind, _)| *api_version == resource_type.api_version()
                        && *kind == resource_type.kind
                ),
            "{}",
            resource_type.kind
        );
    }
}
