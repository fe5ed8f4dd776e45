//! The kinds of the `networking.k8s.io` group.

use super::line::*;
use super::*;

kinds! {
    networking v1 "networking.k8s.io" in "networking.k8s.io" {
        kind Ingress "ingresses" "ingress" Namespaced ["ing"] [] ALL stored("networking.k8s.io", "ingresses") { own "status" GPU }
        kind IngressClass "ingressclasses" "ingressclass" Cluster [] [] ALL stored("networking.k8s.io", "ingressclasses") {}
        kind IPAddress "ipaddresses" "ipaddress" Cluster ["ip"] [] ALL stored("networking.k8s.io", "ipaddresses") {}
        kind NetworkPolicy "networkpolicies" "networkpolicy" Namespaced ["netpol"] [] ALL stored("networking.k8s.io", "networkpolicies") {}
        kind ServiceCIDR "servicecidrs" "servicecidr" Cluster [] [] ALL stored("networking.k8s.io", "servicecidrs") {
            own "status" GPU
        }
    }
}
