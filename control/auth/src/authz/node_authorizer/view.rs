//! The cluster state that the Node authorizer and NodeRestriction admission read.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Pod};

use crate::authz::attributes::Attributes;

pub trait NodeView {
    /// Whether a pod that is bound to `node` passes `test`. Pods outside `namespace`, if one is given, need not be tested.
    fn any_pod_on(&self, node: &str, namespace: Option<&str>, test: &dyn Fn(&Pod) -> bool) -> bool;
    /// The pod, if it is bound to `node`.
    fn pod_on(&self, node: &str, namespace: &str, name: &str) -> Option<Arc<Pod>>;
    /// The PersistentVolume that a claim is bound to.
    fn volume_of_claim(&self, namespace: &str, claim: &str) -> Option<String>;
    /// The CSI source of the PersistentVolume that a claim is bound to.
    fn csi_source(&self, _namespace: &str, _claim: &str) -> Option<CSIPersistentVolumeSource> {
        None
    }
    /// The audiences in a CSIDriver's `tokenRequests`.
    fn audiences_of_driver(&self, _name: &str) -> Vec<String> {
        Vec::new()
    }
    /// The UID of a registered Node.
    fn uid_of_node(&self, node: &str) -> Option<String>;
    fn uid_of_service_account(&self, namespace: &str, name: &str) -> Option<String>;
    /// The `spec.nodeName` of the object that a request names.
    fn node_of(&self, request: &Attributes<'_>) -> Option<String>;
}
