//! Kinds for persistent volumes, CSI, storage migration and dynamic resource allocation.
//!
//! Each block of `kinds!` is one API version. It starts with the module in `k8s_openapi::api`, the
//! version and the API group. The name after `in` is not used.
//!
//! A `kind` gives its plural, singular, scope, short names, categories, verbs, the group and plural
//! in its store keys, and its subresources. `own` declares a subresource whose request and response
//! body is the object itself.

use super::line::*;
use super::*;

kinds! {
    core v1 "" in "core" {
        kind PersistentVolumeClaim "persistentvolumeclaims" "persistentvolumeclaim" Namespaced ["pvc"] [] ALL stored("core", "persistentvolumeclaims") {
            own "status" GET_PATCH_UPDATE
        }
        kind PersistentVolume "persistentvolumes" "persistentvolume" Cluster ["pv"] [] ALL stored("core", "persistentvolumes") {
            own "status" GET_PATCH_UPDATE
        }
    }
    storage v1 "storage.k8s.io" in "storage.k8s.io" {
        kind CSIDriver "csidrivers" "csidriver" Cluster [] [] ALL stored("storage.k8s.io", "csidrivers") {}
        kind CSINode "csinodes" "csinode" Cluster [] [] ALL stored("storage.k8s.io", "csinodes") {}
        kind CSIStorageCapacity "csistoragecapacities" "csistoragecapacity" Namespaced [] [] ALL stored("storage.k8s.io", "csistoragecapacities") {}
        kind StorageClass "storageclasses" "storageclass" Cluster ["sc"] [] ALL stored("storage.k8s.io", "storageclasses") {}
        kind VolumeAttachment "volumeattachments" "volumeattachment" Cluster [] [] ALL stored("storage.k8s.io", "volumeattachments") { own "status" GET_PATCH_UPDATE }
        kind VolumeAttributesClass "volumeattributesclasses" "volumeattributesclass" Cluster ["vac"] [] ALL stored("storage.k8s.io", "volumeattributesclasses") {}
    }
    storagemigration v1 "storagemigration.k8s.io" in "storagemigration.k8s.io" {
        kind StorageVersionMigration "storageversionmigrations" "storageversionmigration" Cluster [] [] ALL stored("storagemigration.k8s.io", "storageversionmigrations") { own "status" GET_PATCH_UPDATE }
    }
    resource v1 "resource.k8s.io" in "resource.k8s.io" {
        kind DeviceClass "deviceclasses" "deviceclass" Cluster [] [] ALL stored("resource.k8s.io", "deviceclasses") {}
        kind DeviceTaintRule "devicetaintrules" "devicetaintrule" Cluster [] [] ALL stored("resource.k8s.io", "devicetaintrules") { own "status" GET_PATCH_UPDATE }
        kind ResourceClaim "resourceclaims" "resourceclaim" Namespaced [] [] ALL stored("resource.k8s.io", "resourceclaims") { own "status" GET_PATCH_UPDATE }
        kind ResourceClaimTemplate "resourceclaimtemplates" "resourceclaimtemplate" Namespaced [] [] ALL stored("resource.k8s.io", "resourceclaimtemplates") {}
        kind ResourceSlice "resourceslices" "resourceslice" Cluster [] [] ALL stored("resource.k8s.io", "resourceslices") {}
    }
}
