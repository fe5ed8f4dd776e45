//! Records when each external IP and port was added to a Service (ADR 42).
//!
//! A *claim* is one external IP and port in a Service's spec. If two Services claim the same pair,
//! the older claim wins. The age of the Service is not enough, because an old Service could then be
//! edited to take an address from a newer one. So the API server records in an annotation when each
//! address and port was added. Ports 80 and 443 also compete with the built-in Ingress proxy, which
//! wins if Ingresses existed when the claim was made.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;

use crate::{Family, Port, balancer};

/// The annotation. It lists the addresses and ports that updates added, each with its Unix time:
/// `192.0.2.7=1767225600,TCP/80=1767225900,ingress=1767225900`.
pub const ANNOTATION: &str = "network.caravel.io/external-ips-since";
/// The ports of the built-in Ingress proxy.
pub const INGRESS_PORTS: [Port; 2] = [Port::tcp(80), Port::tcp(443)];
/// The key of a special entry. The entry holds a time at which Ingresses existed. A claim to port
/// 80 or 443 that was made at or after that time loses to the Ingress proxy.
const INGRESS: &str = "ingress";
/// The key that stands for all addresses and ports once there are more than [`MAX_ENTRIES`].
const ALL: &str = "*";
const MAX_ENTRIES: usize = 256;

/// The parsed annotation of one Service.
pub struct Record {
    /// The Service's creation time, in Unix time.
    pub created: i64,
    entries: BTreeMap<String, i64>,
}

impl Record {
    pub fn of(service: &Service) -> Self {
        let text = service
            .metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(ANNOTATION));
        let entries = text
            .iter()
            .flat_map(|text| text.split(','))
            .filter_map(|entry| {
                let (key, time) = entry.split_once('=')?;
                Some((key.to_owned(), time.parse().ok()?))
            });
        let created = service.metadata.creation_timestamp.as_ref();
        Self {
            created: created.map_or(0, |time| time.0.as_second()),
            entries: entries.collect(),
        }
    }

    /// The Unix time since which the Service has claimed this address and port. The earliest claim
    /// wins. The pair has existed since the later of its two parts was added. A part without an
    /// entry dates from the Service's creation.
    pub fn since(&self, ip: IpAddr, port: Port) -> i64 {
        let keys = [ip.to_string(), port.to_string(), ALL.to_owned()];
        let times = keys.iter().filter_map(|key| self.entries.get(key).copied());
        times.fold(self.created, i64::max)
    }

    /// Whether this claim loses to the Ingress proxy, because Ingresses existed when the claim was
    /// made.
    pub fn yields_to_ingress(&self, ip: IpAddr, port: Port) -> bool {
        self.entries
            .get(INGRESS)
            .is_some_and(|time| *time <= self.since(ip, port))
    }
}

/// Updates the annotation on `new`, overwriting what the client sent. `has_ingresses` is called
/// only if the Service claims one of the Ingress ports.
pub fn record(
    new: &mut Service,
    old: Option<&Service>,
    now: i64,
    has_ingresses: impl FnOnce() -> bool,
) {
    let (new_keys, old_keys) = (keys(new), old.map(keys).unwrap_or_default());
    let mut entries = old.map(|old| Record::of(old).entries).unwrap_or_default();
    // Drop the entries of removed addresses and ports. The special entries stay while the Service
    // has any claim.
    entries.retain(|key, _| {
        let is_special = [ALL, INGRESS].contains(&key.as_str());
        new_keys.contains(key) || (is_special && !new_keys.is_empty())
    });
    let has_added = !new_keys.is_subset(&old_keys);
    // A new Service's claims date from its creation, and need no entries. The 0 is for its
    // `INGRESS` entry, which must be older than those claims so that they lose to the proxy.
    let claimed_at = if old.is_some() { now } else { 0 };
    if old.is_some() {
        entries.extend(
            new_keys
                .difference(&old_keys)
                .map(|key| (key.clone(), claimed_at)),
        );
    }
    // Too many entries collapse into one, so all of the Service's claims then date from now.
    if entries.len() > MAX_ENTRIES {
        entries.retain(|key, _| key == INGRESS);
        entries.insert(ALL.to_owned(), claimed_at);
    }
    let has_ingress_port = INGRESS_PORTS
        .iter()
        .any(|port| new_keys.contains(&port.to_string()));
    if !has_ingress_port || !has_ingresses() {
        // The Service does not compete with the Ingress proxy.
        entries.remove(INGRESS);
    } else if has_added {
        // The new claims lose to the proxy. An existing `INGRESS` entry must keep its time, because
        // a later time would let the claims that have already lost win again.
        entries.entry(INGRESS.to_owned()).or_insert(claimed_at);
    }
    write_annotation(new, &entries);
}

/// Stores `entries` in the annotation, or removes the annotation if there are none.
fn write_annotation(service: &mut Service, entries: &BTreeMap<String, i64>) {
    let annotations = &mut service.metadata.annotations;
    if entries.is_empty() {
        if let Some(all) = annotations {
            let removed = all.remove(ANNOTATION);
            if removed.is_some() && all.is_empty() {
                *annotations = None;
            }
        }
        return;
    }
    let text = Vec::from_iter(entries.iter().map(|(key, time)| format!("{key}={time}")));
    annotations
        .get_or_insert_default()
        .insert(ANNOTATION.to_owned(), text.join(","));
}

/// The annotation keys for the Service's external IPs and, if it has any, for its ports.
///
/// An address that nodes do not forward, as in a headless Service, is left out. Otherwise an unused
/// address would earn an old claim, which could later take it from the Service that uses it.
fn keys(service: &Service) -> BTreeSet<String> {
    let has_cluster_ip = |ip: &Option<String>| ip.as_deref() != Some("None");
    let spec = service.spec.iter();
    let spec = spec.filter(|spec| {
        spec.type_.as_deref() != Some("ExternalName") && has_cluster_ip(&spec.cluster_ip)
    });
    let families = balancer::families(service);
    let ips = spec
        .flat_map(|spec| &spec.external_ips)
        .flatten()
        .filter_map(|ip| ip.parse::<IpAddr>().ok());
    let mut keys = BTreeSet::from_iter(
        ips.filter(|ip| families.contains(&Family::of(*ip)))
            .map(|ip| ip.to_string()),
    );
    if !keys.is_empty() {
        keys.extend(Port::of_service(service).map(|port| port.to_string()));
    }
    keys
}

#[cfg(test)]
mod tests {
    use k8s_openapi::serde_json::{from_str, from_value, json};

    use super::*;

    #[test]
    fn a_claim_is_dated_by_the_write_that_made_it() {
        // Columns: the writes of one Service, and the annotation afterwards. The writes are
        // separated by `;` and happen at the times 1, 2, and so on. Each write lists external IPs
        // and ports. `idle` makes the Service an ExternalName, and `ingress` means that an Ingress
        // exists.
        for (writes, expected) in [
            // The claims of a new Service need no entries.
            ("::1 10.0.0.1 80", ""),
            // The claim is older than the Ingress, so it does not lose.
            ("10.0.0.1 80; 10.0.0.1 80 ingress", ""),
            ("10.0.0.1 80 ingress", "ingress=0"),
            // The entry is removed when no Ingress is left.
            ("10.0.0.1 80 ingress; 10.0.0.1 80", ""),
            // In these two cases, the first write claims nothing, so the port is dated 2 as well.
            ("81; 10.0.0.1 81; 10.0.0.1 81", "10.0.0.1=2,TCP/81=2"),
            ("10.0.0.1 81 idle; 10.0.0.1 81", "10.0.0.1=2,TCP/81=2"),
            (
                "10.0.0.1 80; 10.0.0.1 80 443 ingress",
                "TCP/443=2,ingress=2",
            ),
            // A removed address loses its entry.
            ("10.0.0.1 81; 10.0.0.1 10.0.0.2 81; 10.0.0.1 81", ""),
        ] {
            let mut stored: Option<Service> = None;
            for (now, write) in (1..).zip(writes.split(';')) {
                let words = || write.split_whitespace();
                let ports = Vec::from_iter(
                    words()
                        .flat_map(str::parse::<u16>)
                        .map(|port| json!({"port": port})),
                );
                let kind = if write.contains("idle") {
                    "ExternalName"
                } else {
                    "ClusterIP"
                };
                let ips = Vec::from_iter(words().filter(|word| word.contains(['.', ':'])));
                let spec = json!({"type": kind, "ports": ports, "externalIPs": ips});
                let mut new = from_value(
                    json!({"metadata": {"annotations": {ANNOTATION: "forged=0"}}, "spec": spec}),
                )
                .unwrap();
                record(&mut new, stored.as_ref(), now, || write.contains("ingress"));
                stored = Some(new);
            }
            let annotations = stored.unwrap().metadata.annotations.unwrap_or_default();
            assert_eq!(
                annotations.get(ANNOTATION).map_or("", String::as_str),
                expected,
                "{writes}"
            );
        }
    }

    #[test]
    fn a_stored_record_is_read() {
        let stored = include_str!("../../../../tests/upgrade/external-ips-since/service.json");
        let record = Record::of(&from_str(stored).unwrap());
        // Columns: the last byte of the address, the port, the time of the claim, and whether it
        // loses to the Ingress proxy.
        for (host, port, since, yields) in [
            (6, 80, 1_767_225_600, false),
            (7, 80, 1_767_225_700, false),
            (6, 443, 1_767_225_800, true),
        ] {
            let (ip, port) = ([192, 0, 2, host].into(), Port::tcp(port));
            assert_eq!(
                (record.since(ip, port), record.yields_to_ingress(ip, port)),
                (since, yields)
            );
        }
    }
}
