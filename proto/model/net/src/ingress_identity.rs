//! The identity by which NetworkPolicies match the Ingress proxy, which is not a pod (ADR 63).

/// The proxy counts as a pod in this namespace, with [`LABEL`].
pub const NAMESPACE: &str = "kube-system";
pub const LABEL: (&str, &str) = ("app.kubernetes.io/name", "caravel-ingress");
/// The TTL of the proxy's packets to backends. Packets that a node forwards or masquerades have a
/// lower one, as in RFC 5082.
pub const TTL: u8 = 255;
