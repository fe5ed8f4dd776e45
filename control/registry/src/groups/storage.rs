//! Storage kinds from several API groups: volumes, claims, their classes, CSI objects and storage
//! version migrations.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment, VolumeAttributesClass,
};
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;

use crate::resource::{Resource, Typed};

mod attachment;
mod attributes_class;
mod capacity;
pub mod claim;
pub mod class;
mod csi_driver;
mod csi_node;
mod migration;
pub mod volume;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<PersistentVolumeClaim>::NEW,
    &Typed::<PersistentVolume>::NEW,
    &Typed::<StorageClass>::NEW,
    &Typed::<CSIDriver>::NEW,
    &Typed::<CSINode>::NEW,
    &Typed::<CSIStorageCapacity>::NEW,
    &Typed::<VolumeAttachment>::NEW,
    &Typed::<VolumeAttributesClass>::NEW,
    &Typed::<StorageVersionMigration>::NEW,
];
