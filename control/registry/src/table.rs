//! The list of kinds that have rules: which strategy serves which row. Never any rule itself.

use caravel_api::ResourceType;

use crate::resource::Resource;
use crate::{
    aggregation, apps, autoscaling, batch, coordination, core, discovery, events, extension,
    networking, policy, rbac, storage,
};

/// The neighbourhoods' own lists, as `caravel_api::kinds` has them.
static PARTS: &[&[&dyn Resource]] = &[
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
    crate::admissionregistration::RESOURCES,
    crate::certificates::RESOURCES,
    crate::devices::RESOURCES,
    crate::flowcontrol::RESOURCES,
];

/// The rules of a stored kind, in any of its versions. Every stored row of the table of kinds has some (a test keeps it so).
///
/// # Panics
/// For a row that is not stored (reviews): use [`resource_for`] where that may be.
pub fn resource(resource_type: &ResourceType) -> &dyn Resource {
    resource_for(resource_type)
        .expect("every stored kind has a strategy; a test compares the two tables")
}

/// As [`resource`], `None` for kinds that are not stored.
pub fn resource_for(resource_type: &ResourceType) -> Option<&dyn Resource> {
    if let Some(rules) = extension::custom::rules(resource_type) {
        return Some(rules);
    }
    let resource_type = resource_type.typed_version();
    PARTS
        .iter()
        .flat_map(|part| part.iter().copied())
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
