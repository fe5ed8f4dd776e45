//! Kinds for persistent volumes, CSI, storage migration and dynamic resource allocation.

use super::line::*;
use super::*;

kinds! {
    core v1 "" in "core" {
        kind PersistentVolumeClaim "persistentvolumeclaims" "persistentvolumeclaim" Namespaced ["pvc"] [] ALL stored("core", "persistentvolumeclaims") {
            own "status" GPU
        }
        kind PersistentVolume "persistentvolumes" "persistentvolume" Cluster ["pv"] [] ALL stored("core", "persistentvolumes") {
            own "status" GPU
        }
    }
    storage v1 "storage.k8s.io" in "storage.k8s.io" {
        kind CSIDriver "csidrivers" "csidriver" Cluster [] [] ALL stored("storage.k8s.io", "csidrivers") {}
        kind CSINode "csinodes" "csinode" Cluster [] [] ALL stored("storage.k8s.io", "csinodes") {}
        kind CSIStorageCapacity "csistoragecapacities" "csistoragecapacity" Namespaced [] [] ALL stored("storage.k8s.io", "csistoragecapacities") {}
        kind StorageClass "storageclasses" "storageclass" Cluster ["sc"] [] ALL stored("storage.k8s.io", "storageclasses") {}
        kind VolumeAttachment "volumeattachments" "volumeattachment" Cluster [] [] ALL stored("storage.k8s.io", "volumeattachments") { own "status" GPU }
        kind VolumeAttributesClass "volumeattributesclasses" "volumeattributesclass" Cluster ["vac"] [] ALL stored("storage.k8s.io", "volumeattributesclasses") {}
    }
    storagemigration v1 "storagemigration.k8s.io" in "storagemigration.k8s.io" {
        kind StorageVersionMigration "storageversionmigrations" "storageversionmigration" Cluster [] [] ALL stored("storagemigration.k8s.io", "storageversionmigrations") { own "status" GPU }
    }
    resource v1 "resource.k8s.io" in "resource.k8s.io" {
        kind DeviceClass "deviceclasses" "deviceclass" Cluster [] [] ALL stored("resource.k8s.io", "deviceclasses") {}
        kind DeviceTaintRule "devicetaintrules" "devicetaintrule" Cluster [] [] ALL stored("resource.k8s.io", "devicetaintrules") { own "status" GPU }
        kind ResourceClaim "resourceclaims" "resourceclaim" Namespaced [] [] ALL stored("resource.k8s.io", "resourceclaims") { own "status" GPU }
        kind ResourceClaimTemplate "resourceclaimtemplates" "resourceclaimtemplate" Namespaced [] [] ALL stored("resource.k8s.io", "resourceclaimtemplates") {}
        kind ResourceSlice "resourceslices" "resourceslice" Cluster [] [] ALL stored("resource.k8s.io", "resourceslices") {}
    }
}
