//! Validates a ResourceClaim's status: the allocated devices, their state, and the pods that
//! reserved them.

use std::collections::BTreeSet;

use caravel_api::FieldErrors;
use k8s_openapi::api::resource::v1::{
    AllocatedDeviceStatus, AllocationResult, ResourceClaim, ResourceClaimStatus,
};

use super::fields::{self, LIST_MAX};
use crate::groups::core::pod::placement::validate_node_selector;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::{validation::conditions, validation::names};

const MAX_CONSUMERS: usize = 256;
const MAX_DEVICE_CONDITIONS: usize = 8;
const MAX_INTERFACE_NAME_BYTES: usize = 256;
const MAX_HARDWARE_ADDRESS_BYTES: usize = 128;
const MAX_IPS: usize = 16;

/// Identifies an allocated device by its driver, pool and name, and by its `shareID` if several
/// allocations can use it.
type DeviceId<'a> = (&'a str, &'a str, &'a str, Option<&'a str>);

fn id(device: &AllocatedDeviceStatus) -> DeviceId<'_> {
    (
        &device.driver,
        &device.pool,
        &device.device,
        device.share_id.as_deref(),
    )
}

/// Returns the devices in `status.allocation`.
fn allocated_devices(status: Option<&ResourceClaimStatus>) -> BTreeSet<DeviceId<'_>> {
    let results = status.and_then(|status| {
        status
            .allocation
            .as_ref()?
            .devices
            .as_ref()?
            .results
            .as_ref()
    });
    let results = results.into_iter().flatten();
    results
        .map(|result| {
            (
                &*result.driver,
                &*result.pool,
                &*result.device,
                result.share_id.as_deref(),
            )
        })
        .collect()
}

/// Drops the status of each device that this update deallocates, so that the scheduler need not
/// remove those entries itself.
pub fn drop_deallocated(new: &mut ResourceClaim, old: &ResourceClaim) {
    let status = new.status.get_or_insert_default();
    let mut devices = status.devices.take().unwrap_or_default();
    let old_allocation = allocated_devices(old.status.as_ref());
    let new_allocation = allocated_devices(Some(status));
    // The status of a device that is in neither allocation is kept, so that validation rejects it.
    devices.retain(|device| {
        let is_deallocated =
            !new_allocation.contains(&id(device)) && old_allocation.contains(&id(device));
        !is_deallocated
    });
    status.devices = Some(devices).filter(|devices| !devices.is_empty());
}

/// Validates a status update. `requests` has the names of the claim's requests and subrequests.
pub fn validate(
    claim: &ResourceClaim,
    old: &ResourceClaim,
    requests: &BTreeSet<String>,
) -> FieldErrors {
    let mut errors = ErrorList::new();
    let at = FieldPath::Root.child("status");
    let new_status = claim.status.clone().unwrap_or_default();
    let old_status = old.status.clone().unwrap_or_default();
    let is_deleting = claim.metadata.deletion_timestamp.is_some();
    validate_reserved_for(&mut errors, &new_status, &old_status, is_deleting, &at);
    validate_device_statuses(&mut errors, &new_status, &at);
    // The allocation may be set or removed, but not changed.
    match (&new_status.allocation, &old_status.allocation) {
        (Some(new), Some(old)) => errors.immutable(&at.child("allocation"), new, old),
        (Some(new), None) => {
            validate_allocation(&mut errors, new, requests, &at.child("allocation"))
        }
        (None, _) => {}
    }
    errors.into_errors()
}

/// `reservedFor` lists the claim's consumers. It needs an allocation, and may gain no consumer
/// while the claim is being deleted.
fn validate_reserved_for(
    errors: &mut ErrorList,
    new: &ResourceClaimStatus,
    old: &ResourceClaimStatus,
    is_deleting: bool,
    at: &FieldPath,
) {
    let list = at.child("reservedFor");
    errors.no_duplicates(
        &list,
        new.reserved_for
            .iter()
            .flatten()
            .map(|consumer| &consumer.uid),
    );
    errors.validate_bounded_list(&list, &new.reserved_for, MAX_CONSUMERS, |errors, consumer, at| {
        for (field, value) in [("resource", &consumer.resource), ("name", &consumer.name), ("uid", &consumer.uid)] {
            errors.required_name(&at.child(field), value, |_| Vec::new());
        }
        if new.allocation.is_none() {
            errors.forbidden(&list, "may not be specified when `allocated` is not set");
        } else if is_deleting && !old.reserved_for.iter().flatten().any(|known| known == consumer) {
            errors.forbidden(&list, "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set");
        }
    });
}

/// `devices` has at most one status for each allocated device.
fn validate_device_statuses(errors: &mut ErrorList, status: &ResourceClaimStatus, at: &FieldPath) {
    let allocated = allocated_devices(Some(status));
    let mut seen = BTreeSet::new();
    for (index, device) in status.devices.iter().flatten().enumerate() {
        let list = at.child("devices");
        let at = list.index(index);
        if !allocated.contains(&id(device)) {
            errors.invalid(
                &at,
                device.device.as_str(),
                "must be an allocated device in the claim",
            );
        } else if !seen.insert(id(device)) {
            errors.duplicate(&at, device.device.as_str());
        }
        validate_device_status(errors, device, &at);
    }
}

fn validate_allocation(
    errors: &mut ErrorList,
    allocation: &AllocationResult,
    requests: &BTreeSet<String>,
    at: &FieldPath,
) {
    if let Some(selector) = &allocation.node_selector {
        validate_node_selector(errors, selector, &at.child("nodeSelector"));
    }
    let Some(devices) = &allocation.devices else {
        return;
    };
    let at = at.child("devices");
    errors.validate_bounded_list(
        &at.child("results"),
        &devices.results,
        LIST_MAX,
        |errors, result, at| {
            validate_request_name(errors, &result.request, requests, &at.child("request"));
            errors.driver_name(&at.child("driver"), &result.driver);
            fields::pool_name(errors, &result.pool, &at.child("pool"));
            errors.report_problems(
                &at.child("device"),
                &result.device,
                names::dns_label(&result.device),
            );
            fields::binding_conditions(
                errors,
                &result.binding_conditions,
                &result.binding_failure_conditions,
                at,
            );
            let is_uuid = |id: &str| {
                id.len() == 36 && id == id.to_lowercase() && caravel_cel::formats::holds("uuid", id)
            };
            if let Some(share) = result.share_id.as_deref().filter(|share| !is_uuid(share)) {
                errors.invalid(
                    &at.child("shareID"),
                    share,
                    "must be a lowercase UUID in RFC 4122 form",
                );
            }
        },
    );
    errors.validate_bounded_list(
        &at.child("config"),
        &devices.config,
        2 * LIST_MAX,
        |errors, config, at| {
            errors.one_of(
                &at.child("source"),
                Some(&config.source),
                &["FromClaim", "FromClass"],
            );
            references(errors, &config.requests, requests, at);
            // This checks the driver-specific parameters.
            fields::opaque(errors, config.opaque.as_ref(), at);
        },
    );
}

fn validate_device_status(errors: &mut ErrorList, device: &AllocatedDeviceStatus, at: &FieldPath) {
    conditions::validate(
        errors,
        &device.conditions,
        MAX_DEVICE_CONDITIONS,
        &at.child("conditions"),
    );
    if let Some(data) = &device.data {
        fields::driver_data(errors, &data.0, &at.child("data"));
    }
    let network = device.network_data.clone().unwrap_or_default();
    let at = at.child("networkData");
    errors.at_most_bytes(
        &at.child("interfaceName"),
        &network.interface_name.unwrap_or_default(),
        MAX_INTERFACE_NAME_BYTES,
    );
    errors.at_most_bytes(
        &at.child("hardwareAddress"),
        &network.hardware_address.unwrap_or_default(),
        MAX_HARDWARE_ADDRESS_BYTES,
    );
    errors.no_duplicates(&at.child("ips"), network.ips.iter().flatten());
    errors.validate_bounded_list(&at.child("ips"), &network.ips, MAX_IPS, |errors, ip, at| {
        errors.report_problems(at, ip, names::cidr(ip))
    });
}

/// Validates the `requests` of a constraint or configuration, which must name the claim's requests.
pub fn references(
    errors: &mut ErrorList,
    names: &Option<Vec<String>>,
    known: &BTreeSet<String>,
    at: &FieldPath,
) {
    let at = at.child("requests");
    errors.no_duplicates(&at, names.iter().flatten());
    errors.validate_bounded_list(&at, names, LIST_MAX, |errors, name, at| {
        validate_request_name(errors, name, known, at)
    });
}

fn validate_request_name(
    errors: &mut ErrorList,
    name: &str,
    known: &BTreeSet<String>,
    at: &FieldPath,
) {
    if !known.contains(name) {
        errors.invalid(at, name, "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'");
    }
}
