//! A ResourceClaim's status: the allocated devices, their state, and the pods that reserved them.

use std::collections::BTreeSet;

use caravel_api::FieldErrors;
use k8s_openapi::api::resource::v1::{
    AllocatedDeviceStatus, AllocationResult, ResourceClaim, ResourceClaimStatus,
};

use super::fields::{self, LIST_MAX};
use crate::core::pod::placement::validate_node_selector;
use crate::found::{At, Found};
use crate::{conditions, names};

/// Driver, pool, device and share.
type DeviceId<'a> = (&'a str, &'a str, &'a str, Option<&'a str>);

fn id(device: &AllocatedDeviceStatus) -> DeviceId<'_> {
    (
        &device.driver,
        &device.pool,
        &device.device,
        device.share_id.as_deref(),
    )
}

fn allocated(status: Option<&ResourceClaimStatus>) -> BTreeSet<DeviceId<'_>> {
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
        .map(|it| (&*it.driver, &*it.pool, &*it.device, it.share_id.as_deref()))
        .collect()
}

/// A device that is deallocated loses its state, so a scheduler need not know about it.
pub fn drop_deallocated(new: &mut ResourceClaim, old: &ResourceClaim) {
    let status = new.status.get_or_insert_default();
    let mut devices = status.devices.take().unwrap_or_default();
    let (before, now) = (allocated(old.status.as_ref()), allocated(Some(status)));
    devices.retain(|device| now.contains(&id(device)) || !before.contains(&id(device)));
    status.devices = Some(devices).filter(|devices| !devices.is_empty());
}

pub fn validate(
    claim: &ResourceClaim,
    old: &ResourceClaim,
    requests: &BTreeSet<String>,
) -> FieldErrors {
    let (mut found, at) = (Found::new(), At::Root.child("status"));
    let [new, old] = [claim, old].map(|it| it.status.clone().unwrap_or_default());
    let list = at.child("reservedFor");
    found.no_duplicates(&list, new.reserved_for.iter().flatten().map(|it| &it.uid));
    found.bounded(&list, &new.reserved_for, 256, |found, consumer, at| {
        for (field, value) in [("resource", &consumer.resource), ("name", &consumer.name), ("uid", &consumer.uid)] {
            found.required_name(&at.child(field), value, |_| Vec::new());
        }
        if new.allocation.is_none() {
            found.forbidden(&list, "may not be specified when `allocated` is not set");
        } else if claim.metadata.deletion_timestamp.is_some() && !old.reserved_for.iter().flatten().any(|known| known == consumer) {
            found.forbidden(&list, "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set");
        }
    });
    let (allocated, mut seen) = (allocated(Some(&new)), BTreeSet::new());
    for (index, device) in new.devices.iter().flatten().enumerate() {
        let list = at.child("devices");
        let at = list.index(index);
        if !allocated.contains(&id(device)) {
            found.invalid(
                &at,
                device.device.as_str(),
                "must be an allocated device in the claim",
            );
        } else if !seen.insert(id(device)) {
            found.duplicate(&at, device.device.as_str());
        }
        device_status(&mut found, device, &at);
    }
    match (&new.allocation, &old.allocation) {
        (Some(new), Some(old)) => found.immutable(&at.child("allocation"), new, old),
        (Some(new), None) => allocation(&mut found, new, requests, &at.child("allocation")),
        (None, _) => {}
    }
    found.into_errors()
}

fn allocation(
    found: &mut Found,
    allocation: &AllocationResult,
    requests: &BTreeSet<String>,
    at: &At,
) {
    if let Some(selector) = &allocation.node_selector {
        validate_node_selector(found, selector, &at.child("nodeSelector"));
    }
    let (Some(devices), at) = (&allocation.devices, at.child("devices")) else {
        return;
    };
    found.bounded(
        &at.child("results"),
        &devices.results,
        LIST_MAX,
        |found, result, at| {
            reference(found, &result.request, requests, &at.child("request"));
            found.driver_name(&at.child("driver"), &result.driver);
            fields::pool_name(found, &result.pool, &at.child("pool"));
            found.faults(
                &at.child("device"),
                &result.device,
                names::dns_label(&result.device),
            );
            fields::binding_conditions(
                found,
                &result.binding_conditions,
                &result.binding_failure_conditions,
                at,
            );
            let is_uuid = |id: &str| {
                id.len() == 36 && id == id.to_lowercase() && caravel_cel::formats::holds("uuid", id)
            };
            if let Some(share) = result.share_id.as_deref().filter(|share| !is_uuid(share)) {
                found.invalid(
                    &at.child("shareID"),
                    share,
                    "must be a lowercase UUID in RFC 4122 form",
                );
            }
        },
    );
    found.bounded(
        &at.child("config"),
        &devices.config,
        2 * LIST_MAX,
        |found, config, at| {
            found.one_of(
                &at.child("source"),
                Some(&config.source),
                &["FromClaim", "FromClass"],
            );
            references(found, &config.requests, requests, at);
            fields::opaque(found, config.opaque.as_ref(), at);
        },
    );
}

fn device_status(found: &mut Found, device: &AllocatedDeviceStatus, at: &At) {
    conditions::validate(found, &device.conditions, 8, &at.child("conditions"));
    if let Some(data) = &device.data {
        fields::driver_data(found, &data.0, &at.child("data"));
    }
    let (network, at) = (
        device.network_data.clone().unwrap_or_default(),
        at.child("networkData"),
    );
    found.at_most_bytes(
        &at.child("interfaceName"),
        &network.interface_name.unwrap_or_default(),
        256,
    );
    found.at_most_bytes(
        &at.child("hardwareAddress"),
        &network.hardware_address.unwrap_or_default(),
        128,
    );
    found.no_duplicates(&at.child("ips"), network.ips.iter().flatten());
    found.bounded(&at.child("ips"), &network.ips, 16, |found, ip, at| {
        found.faults(at, ip, names::cidr(ip))
    });
}

/// The field `requests` of a constraint or a configuration.
pub fn references(
    found: &mut Found,
    names: &Option<Vec<String>>,
    known: &BTreeSet<String>,
    at: &At,
) {
    let at = at.child("requests");
    found.no_duplicates(&at, names.iter().flatten());
    found.bounded(&at, names, LIST_MAX, |found, name, at| {
        reference(found, name, known, at)
    });
}

fn reference(found: &mut Found, name: &str, known: &BTreeSet<String>, at: &At) {
    if !known.contains(name) {
        found.invalid(at, name, "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'");
    }
}
