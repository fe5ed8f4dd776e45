//! The identity by which NetworkPolicies match the Ingress proxy, which is not a pod (ADR 63).

use std::collections::BTreeMap;

/// The proxy counts as a pod in this namespace, with [`LABEL`].
pub const NAMESPACE: &str = "kube-system";
pub const LABEL: (&str, &str) = ("app.kubernetes.io/name", "caravel-ingress");
/// The TTL of the proxy's packets to backends. Packets that a node forwards or masquerades have a
/// lower one, as in RFC 5082.
pub const TTL: u8 = 255;

/// The labels of the pods of k3s's bundled Traefik, without the one that has the chart's version.
const TRAEFIK: &[(&str, &str)] = &[
    ("app.kubernetes.io/name", "traefik"),
    ("app.kubernetes.io/instance", "traefik-kube-system"),
    ("app.kubernetes.io/managed-by", "Helm"),
];

/// The labels of each pod that the proxy counts as. While it serves the class `traefik`, it stands
/// in for Traefik's pods too.
pub fn label_sets(serves_traefik: bool) -> Vec<BTreeMap<String, String>> {
    let labels = |pairs: &[(&str, &str)]| {
        let owned = pairs
            .iter()
            .map(|&(key, value)| (key.to_owned(), value.to_owned()));
        owned.collect::<BTreeMap<_, _>>()
    };
    let mut sets = vec![labels(&[LABEL])];
    sets.extend(serves_traefik.then(|| labels(TRAEFIK)));
    sets
}
