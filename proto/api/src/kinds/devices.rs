//! Dynamic resource allocation: devices, their classes and claims.

use super::line::*;
use super::*;

kinds! {
    resource v1 "resource.k8s.io" in "resource.k8s.io" {
        kind DeviceClass "deviceclasses" "deviceclass" Cluster [] [] ALL stored("resource.k8s.io", "deviceclasses") {}
        kind DeviceTaintRule "devicetaintrules" "devicetaintrule" Cluster [] [] ALL stored("resource.k8s.io", "devicetaintrules") { own "status" GPU }
        kind ResourceClaim "resourceclaims" "resourceclaim" Namespaced [] [] ALL stored("resource.k8s.io", "resourceclaims") { own "status" GPU }
        kind ResourceClaimTemplate "resourceclaimtemplates" "resourceclaimtemplate" Namespaced [] [] ALL stored("resource.k8s.io", "resourceclaimtemplates") {}
        kind ResourceSlice "resourceslices" "resourceslice" Cluster [] [] ALL stored("resource.k8s.io", "resourceslices") {}
    }
}
