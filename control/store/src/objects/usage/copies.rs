//! Estimates the memory that copies of an object's fields take. The scheduler, the indexes, and the
//! streams that send Services and endpoints to nodes keep such copies for as long as the object
//! exists. The estimate counts towards the datastore's quota.

use caravel_api::{Key, Meta};
use caravel_codec::splice;
use memchr::memmem;

/// The first bytes of an object's copies are not charged, because the quota's fixed charge for each
/// object covers this many.
const UNCHARGED_BYTES: usize = 2 << 10;

/// The memory of a field in all its copies.
struct Cost {
    /// The bytes charged for each byte of the field's JSON.
    per_byte: usize,
    /// Substrings, each with the bytes charged for every occurrence of it in the field's JSON.
    tokens: &'static [(&'static str, usize)],
}

/// The cost of a field that is kept as text.
const TEXT: Cost = Cost {
    per_byte: 1,
    tokens: &[],
};
/// The cost of a field that is kept decoded. `{` stands for a struct, and `,` for a member or an
/// item.
const STRUCTS: Cost = Cost {
    per_byte: 2,
    tokens: &[("{", 256), (",", 32)],
};
/// The cost of a label selector. Each required label becomes a set of values, and each value may
/// also be in an index. `":"` occurs once in each `"key":"value"` pair.
const SELECTORS: Cost = Cost {
    per_byte: 3,
    tokens: &[(",", 192), (r#"":""#, 576)],
};
/// The cost of resource requests. CPU and memory are fixed fields, so only extended resources
/// (whose names have a `/`) and huge pages take extra memory.
const AMOUNTS: Cost = Cost {
    per_byte: 0,
    tokens: &[("/", 512), ("hugepages-", 512)],
};

type Fields = &'static [(&'static str, Cost)];

const OF_PENDING_POD: Fields = &[
    (r#""affinity":"#, SELECTORS),
    (r#""nodeSelector":"#, SELECTORS),
    (r#""requests":"#, AMOUNTS),
    (r#""tolerations":"#, STRUCTS),
    (r#""topologySpreadConstraints":"#, SELECTORS),
];
const OF_BOUND_POD: Fields = &[
    (r#""podAffinity":"#, SELECTORS),
    (r#""podAntiAffinity":"#, SELECTORS),
    (r#""requests":"#, AMOUNTS),
];

fn kept_fields(key: &Key, meta: &Meta) -> Fields {
    match key.kind_prefix().strip_prefix("/registry/") {
        Some("core/pods/") if meta.node.is_none() => OF_PENDING_POD,
        Some("core/pods/") => OF_BOUND_POD,
        Some("core/services/") => &[(r#""selector":"#, SELECTORS), (r#""ports":"#, TEXT)],
        Some(
            "core/replicationcontrollers/"
            | "apps/deployments/"
            | "apps/replicasets/"
            | "apps/statefulsets/"
            | "apps/daemonsets/"
            | "batch/jobs/"
            | "policy/poddisruptionbudgets/",
        ) => &[(r#""selector":"#, SELECTORS)],
        Some("networking.k8s.io/ingresses/") => &[(r#""spec":"#, STRUCTS)],
        Some("networking.k8s.io/networkpolicies/") => &[(r#""spec":"#, TEXT)],
        Some("discovery.k8s.io/endpointslices/") => {
            &[(r#""addresses":"#, TEXT), (r#""ports":"#, TEXT)]
        }
        _ => &[],
    }
}

/// Estimates the bytes of an object's copied fields. This function runs for every write, so it
/// searches for the fields' names instead of parsing the JSON. A label with the same name as such a
/// field is therefore counted too.
pub(super) fn size(key: &Key, meta: &Meta, json: &[u8]) -> u64 {
    let mut total = 0;
    for (name, cost) in kept_fields(key, meta) {
        let mut rest = json;
        while let Some(start) = memmem::find(rest, name.as_bytes()) {
            rest = &rest[start + name.len()..];
            // With an empty path, `find` returns the JSON value at the start of `rest`.
            let field = splice::find(rest, &[]).unwrap_or(rest);
            total += field.len() * cost.per_byte;
            for (token, bytes) in cost.tokens {
                total += memmem::find_iter(field, token).count() * bytes;
            }
            rest = &rest[field.len()..];
        }
    }
    total.saturating_sub(UNCHARGED_BYTES) as u64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use caravel_api::Encoded;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_fields_cached_in_memory_are_charged_extra_against_the_datastore_quota() {
        let toleration = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300});
        let many = vec![json!({"operator": "Exists"}); 1000];
        let labels = BTreeMap::from_iter((1000..2000).map(|key| (key.to_string(), "")));
        let selector = json!({"matchExpressions": [{"values": vec!["a"; 1000]}]});
        // Each case has the resource, the object's spec, and the expected charge in KiB.
        #[rustfmt::skip]
        let cases = [
            // An ordinary pod stays below `UNCHARGED_BYTES`.
            ("core/pods", json!({"tolerations": [toleration, toleration], "requests": {"cpu": "1"}}), 0),
            ("core/pods", json!({"tolerations": many}), 320),
            // The tolerations of a bound pod are not kept.
            ("core/pods", json!({"tolerations": many, "nodeName": "a"}), 0),
            // An earlier field of the same name does not hide the real one.
            ("core/pods", json!({"a": {"tolerations": "x"}, "tolerations": many}), 320),
            ("core/pods", json!({"nodeSelector": labels}), 770),
            // A field's name inside a string does not count.
            ("core/pods", json!({"volumes": many, "note": r#""tolerations":"#}), 0),
            ("apps/deployments", json!({"template": {"tolerations": many}}), 0),
            ("apps/deployments", json!({"selector": selector}), 190),
            ("networking.k8s.io/networkpolicies", json!({"ingress": many}), 19),
            ("example.com/pods", json!({"tolerations": many}), 0),
        ];
        for (kind, spec, kibibytes) in cases {
            let key = Key::from(format!("/registry/{kind}/a/b"));
            let object = Encoded::new(json!({"metadata": {}, "spec": spec}).to_string()).unwrap();
            let found = size(&key, &object.meta, &object.json) >> 10;
            assert!(
                (kibibytes..=kibibytes * 11 / 10).contains(&found),
                "{kind}: {found}"
            );
        }
    }
}
