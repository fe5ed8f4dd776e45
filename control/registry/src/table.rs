//! Maps each resource type to its *strategy*, the `Resource` that defaults and validates its
//! objects.

use caravel_api::ResourceType;

use crate::groups::{
    aggregation, apps, autoscaling, batch, coordination, core, discovery, events, extension,
    networking, policy, rbac, storage,
};
use crate::resource::Resource;

/// The strategies of each API group.
static GROUPS: &[&[&dyn Resource]] = &[
    core::RESOURCES,
    events::RESOURCES,
    coordination::RESOURCES,
    discovery::RESOURCES,
    apps::RESOURCES,
    batch::RESOURCES,
    autoscaling::RESOURCES,
    rbac::RESOURCES,
    networking::RESOURCES,
    storage::RESOURCES,
    policy::RESOURCES,
    extension::RESOURCES,
    aggregation::RESOURCES,
    crate::groups::admissionregistration::RESOURCES,
    crate::groups::certificates::RESOURCES,
    crate::groups::devices::RESOURCES,
    crate::groups::flowcontrol::RESOURCES,
];

/// Returns the strategy of a stored kind, in any of its versions. A test checks that every stored
/// kind has one.
///
/// # Panics
/// For a kind that is not stored, such as TokenReview. Call [`resource_for`] instead if the kind
/// might not be stored.
pub fn resource(resource_type: &ResourceType) -> &dyn Resource {
    resource_for(resource_type)
        .expect("every stored kind has a strategy; a test compares the two tables")
}

/// Like [`resource`], but returns `None` for a kind that is not stored.
pub fn resource_for(resource_type: &ResourceType) -> Option<&dyn Resource> {
    // A custom resource has its own strategy, which is built from its CRD.
    if let Some(rules) = extension::custom::rules(resource_type) {
        return Some(rules);
    }
    // A version that is converted from the storage version uses the storage version's strategy.
    let resource_type = resource_type.typed_version();
    GROUPS
        .iter()
        .flat_map(|group| group.iter().copied())
        .find(|resource| resource.serves(resource_type))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_stored_kind_has_a_strategy() {
        for resource_type in caravel_api::KINDS {
            assert_eq!(
                resource_for(resource_type).is_some(),
                resource_type.is_stored(),
                "{} {}",
                resource_type.api_version(),
                resource_type.kind
            );
        }
    }
}
