//! Allocates one cluster IP for each IP family of a Service, and frees the IPs that the Service no
//! longer has.
//!
//! An IPAddress object reserves each IP. It is created or deleted in the same transaction as the
//! Service, by adding it to `write.changes`.

use super::families;
use crate::admission::Admission;
use crate::admission::network::service_range::{self as range, ip_key};
use caravel_api::{Encoded, FieldError, MetaError, Path, generate, time};
use caravel_net::Family;
use caravel_registry::Object as _;
use caravel_store::{Change, Expect};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::networking::v1::{IPAddress, IPAddressSpec, ParentReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The addresses in the Service's `clusterIP` and `clusterIPs`.
pub(super) fn held_by(service: &Service) -> BTreeSet<IpAddr> {
    let specs = service.spec.iter();
    let written = specs.flat_map(|spec| spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip));
    written.filter_map(|ip| ip.parse().ok()).collect()
}

/// Completes the Service's IP families and cluster IPs. Then frees the addresses that only `old`
/// has, and reserves those that only `service` has.
pub(super) fn allocate(
    write: &mut Admission<'_>,
    service: &mut Service,
    old: Option<&Service>,
    errors: &mut Vec<FieldError>,
) {
    let held = old.map(held_by).unwrap_or_default();
    let spec = service.spec.get_or_insert_default();
    if spec.type_.as_deref() == Some("ExternalName") {
        (spec.cluster_ip, spec.cluster_ips) = (None, None);
        (spec.ip_families, spec.ip_family_policy) = (None, None);
    } else {
        let old = old.and_then(|old| old.spec.as_ref());
        let service_cidrs = write.inputs.services;
        let completed =
            families::default_and_check(spec, old, &Vec::from_iter(service_cidrs.families()));
        if let Err(error) = completed.and_then(|()| assign_ips(write, spec, old, &held)) {
            errors.push(error);
        }
    }
    let held_now = held_by(service);
    for address in held.difference(&held_now) {
        let (key, expect) = (ip_key(*address), Expect::Any);
        write.changes.push(Change::Delete { key, expect });
    }
    for address in held_now.difference(&held) {
        if let Ok(object) = encoded(&write.target.namespace, &write.target.name, *address) {
            write.changes.push(Change::Put {
                key: ip_key(*address),
                expect: Expect::Absent,
                object,
            });
        }
    }
}

/// Checks the cluster IPs that the Service requests, and picks one for each family that lacks one.
/// `held` contains the addresses that the Service had before this write.
fn assign_ips(
    write: &mut Admission<'_>,
    spec: &mut ServiceSpec,
    old: Option<&ServiceSpec>,
    held: &BTreeSet<IpAddr>,
) -> Result<(), FieldError> {
    let mut ips = spec.cluster_ips.clone().unwrap_or_default();
    if ips.is_empty() {
        ips.extend(spec.cluster_ip.clone());
    }
    // Validation refuses text that is not an address.
    for ip in ips.iter().take(2).filter_map(|ip| ip.parse().ok()) {
        if !held.contains(&ip) {
            check_requested_ip(write, ip).map_err(|why| {
                let why = format!("failed to allocate IP {ip}: {why}");
                FieldError::invalid(&Path::new("spec").child("clusterIPs"), json!(ips), why)
            })?;
        }
    }
    let families_changed = old.is_none_or(|old| old.ip_families != spec.ip_families);
    // A Service without an IP gets its IPs now. One that has an IP can only gain a second IP, when
    // it is created or its families change. A headless Service ("None") gets no IP.
    let may_need_ips = ips
        .first()
        .is_none_or(|first| first != "None" && families_changed);
    if may_need_ips {
        // The IPs are in the order of the families, so skip the families that have their IP.
        let families = spec.ip_families.iter().flatten().take(2).skip(ips.len());
        for family in families.filter_map(|name| Family::named(name)) {
            ips.push(pick_free_ip(write, family)?.to_string());
        }
    }
    spec.cluster_ip = spec.cluster_ip.take().or_else(|| ips.first().cloned());
    spec.cluster_ips = Some(ips);
    Ok(())
}

fn check_requested_ip(write: &mut Admission<'_>, ip: IpAddr) -> Result<(), String> {
    let configured = write.inputs.services;
    let ranges = range::all(configured, &write.snapshot);
    let Some(range) = ranges.iter().find(|range| range.network.holds(ip)) else {
        let valid = configured
            .of(Family::of(ip))
            .unwrap_or(configured.primary())
            .trunc();
        return Err(format!(
            "the provided IP ({ip}) is not in the valid range. The range of valid IPs is {valid}"
        ));
    };
    // The commit must fail if the range's ServiceCIDR has changed, since it may be terminating.
    write.changes.extend(range.precondition());
    match write.snapshot.entry(&ip_key(ip)) {
        Some(_) => Err("provided IP is already allocated".to_owned()),
        None => Ok(()),
    }
}

fn pick_free_ip(write: &mut Admission<'_>, family: Family) -> Result<IpAddr, FieldError> {
    let ranges = range::all(write.inputs.services, &write.snapshot);
    for range in ranges
        .iter()
        .filter(|range| range.network.family() == family)
    {
        if let Some(address) = range.network.pick_free_address(&write.snapshot) {
            write.changes.extend(range.precondition());
            return Ok(address);
        }
    }
    Err(FieldError::internal(
        &Path::new("spec").child("clusterIP"),
        "failed to allocate a serviceIP: range is full",
    ))
}

/// The IPAddress that reserves `address` for a Service.
pub(super) fn encoded(namespace: &str, name: &str, address: IpAddr) -> Result<Encoded, MetaError> {
    Encoded::new(ip_address_object(namespace, name, address).to_vec())
}

fn ip_address_object(namespace: &str, name: &str, address: IpAddr) -> IPAddress {
    let labels = [
        ("ip-family", Family::of(address).name()),
        ("managed-by", "ipallocator.k8s.io"),
    ];
    let labels =
        labels.map(|(key, value)| (format!("ipaddress.kubernetes.io/{key}"), value.into()));
    IPAddress {
        metadata: ObjectMeta {
            name: Some(address.to_string()),
            uid: Some(generate::uid().to_string()),
            creation_timestamp: Some(time::time(time::now())),
            labels: Some(labels.into()),
            ..ObjectMeta::default()
        },
        spec: IPAddressSpec {
            parent_ref: ParentReference {
                group: Some(String::new()),
                resource: "services".to_owned(),
                namespace: Some(namespace.to_owned()),
                name: name.to_owned(),
            },
        },
    }
}
