//! The kinds of the `networking.k8s.io` group.
//!
//! Each block of `kinds!` is one API version. It starts with the module in `k8s_openapi::api`, the
//! version and the API group. The name after `in` is not used. A `kind` gives its plural, singular,
//! scope, short names, categories, verbs, the group and plural in its store keys, and its
//! subresources. An `own` subresource has the object itself as its body.

use super::line::*;
use super::*;

kinds! {
    networking v1 "networking.k8s.io" in "networking.k8s.io" {
        kind Ingress "ingresses" "ingress" Namespaced ["ing"] [] ALL stored("networking.k8s.io", "ingresses") { own "status" GET_PATCH_UPDATE }
        kind IngressClass "ingressclasses" "ingressclass" Cluster [] [] ALL stored("networking.k8s.io", "ingressclasses") {}
        kind IPAddress "ipaddresses" "ipaddress" Cluster ["ip"] [] ALL stored("networking.k8s.io", "ipaddresses") {}
        kind NetworkPolicy "networkpolicies" "networkpolicy" Namespaced ["netpol"] [] ALL stored("networking.k8s.io", "networkpolicies") {}
        kind ServiceCIDR "servicecidrs" "servicecidr" Cluster [] [] ALL stored("networking.k8s.io", "servicecidrs") {
            own "status" GET_PATCH_UPDATE
        }
    }
}
