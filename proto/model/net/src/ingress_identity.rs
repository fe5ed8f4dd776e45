//! How NetworkPolicies see the Ingress proxy, which is no pod (ADR 63).

/// It counts as a pod of this namespace, with this label.
pub const NAMESPACE: &str = "kube-system";
pub const LABEL: (&str, &str) = ("app.kubernetes.io/name", "caravel-ingress");
/// Of its packets to backends. Whatever a node forwards or masquerades leaves it with less, as in RFC 5082.
pub const TTL: u8 = 255;
