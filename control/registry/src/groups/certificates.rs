//! Kinds of the group `certificates.k8s.io`. Follows `pkg/apis/certificates/validation`.

use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, ClusterTrustBundle, PodCertificateRequest,
};

use crate::resource::{Resource, Typed};

mod pod_request;
pub mod signers;
pub mod signing_request;
mod trust_bundle;
pub mod x509;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<CertificateSigningRequest>::NEW,
    &Typed::<ClusterTrustBundle>::NEW,
    &Typed::<PodCertificateRequest>::NEW,
];
