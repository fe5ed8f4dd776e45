//! Kinds that can be listed and watched, and whose writes are refused.

use caravel_api::FieldErrors;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, ClusterTrustBundle, PodCertificateRequest,
};
use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration};
use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice,
};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, VolumeAttachment, VolumeAttributesClass,
};
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;

use crate::resource::{Resource, Typed};
use crate::strategy::Strategy;

/// The kinds that have rules here.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<CertificateSigningRequest>::NEW,
    &Typed::<ClusterTrustBundle>::NEW,
    &Typed::<PodCertificateRequest>::NEW,
    &Typed::<FlowSchema>::NEW,
    &Typed::<PriorityLevelConfiguration>::NEW,
    &Typed::<DeviceClass>::NEW,
    &Typed::<DeviceTaintRule>::NEW,
    &Typed::<ResourceClaim>::NEW,
    &Typed::<ResourceClaimTemplate>::NEW,
    &Typed::<ResourceSlice>::NEW,
    &Typed::<CSIDriver>::NEW,
    &Typed::<CSINode>::NEW,
    &Typed::<CSIStorageCapacity>::NEW,
    &Typed::<VolumeAttachment>::NEW,
    &Typed::<VolumeAttributesClass>::NEW,
    &Typed::<StorageVersionMigration>::NEW,
];

impl Strategy for CertificateSigningRequest {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("CertificateSigningRequest")
    }
}

impl Strategy for ClusterTrustBundle {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("ClusterTrustBundle")
    }
}

impl Strategy for PodCertificateRequest {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("PodCertificateRequest")
    }
}

impl Strategy for FlowSchema {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("FlowSchema")
    }
}

impl Strategy for PriorityLevelConfiguration {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("PriorityLevelConfiguration")
    }
}

impl Strategy for DeviceClass {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("DeviceClass")
    }
}

impl Strategy for DeviceTaintRule {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("DeviceTaintRule")
    }
}

impl Strategy for ResourceClaim {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("ResourceClaim")
    }
}

impl Strategy for ResourceClaimTemplate {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("ResourceClaimTemplate")
    }
}

impl Strategy for ResourceSlice {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("ResourceSlice")
    }
}

impl Strategy for CSIDriver {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("CSIDriver")
    }
}

impl Strategy for CSINode {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("CSINode")
    }
}

impl Strategy for CSIStorageCapacity {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("CSIStorageCapacity")
    }
}

impl Strategy for VolumeAttachment {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("VolumeAttachment")
    }
}

impl Strategy for VolumeAttributesClass {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("VolumeAttributesClass")
    }
}

impl Strategy for StorageVersionMigration {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("StorageVersionMigration")
    }
}

pub(crate) fn refusal(kind: &str) -> FieldErrors {
    let mut found = crate::found::Found::new();
    found.forbidden(
        &crate::found::At::Root.child("kind"),
        format!("{kind} is not implemented"),
    );
    found.into_errors()
}
