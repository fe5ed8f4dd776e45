//! Implements [`Codec`] for every kind, and for the parts of objects that are encoded on their own,
//! such as `PodSpec`. A codec is a table of functions that decode, encode and clone one type.
//! Other crates call these functions, so serde's generic code is instantiated only in this crate.

use crate::deserializer::Deserializer;
use crate::json::{Codec, Compiled};
use crate::source::Source;

macro_rules! codecs {
    ($( $($module:ident)::+ : $($Type:ident)+ ; )*) => {$(
        const _: () = {
            use k8s_openapi::$($module)::+ as module;
            $( codecs!(@one module::$Type); )+
        };
    )*};
    // Without `inline(never)`, rustc would let other crates inline these small functions, and those
    // crates would compile the serde code again.
    (@one $Type:ty) => {
        const _: () = {
            #[inline(never)]
            fn decode(source: &mut dyn Source<'_>) -> serde_json::Result<$Type> {
                let object = serde::Deserialize::deserialize(&mut Deserializer::new(source))?;
                source.end()?;
                Ok(object)
            }
            #[inline(never)]
            fn to_vec(object: &$Type) -> serde_json::Result<Vec<u8>> {
                serde_json::to_vec(object)
            }
            #[inline(never)]
            fn to_value(object: &$Type) -> serde_json::Result<serde_json::Value> {
                serde_json::to_value(object)
            }
            #[inline(never)]
            fn clone(object: &$Type) -> $Type {
                object.clone()
            }
            impl Codec for $Type {
                const COMPILED: Compiled<Self> = Compiled { decode, to_vec, to_value, clone };
            }
        };
    };
}

codecs! {
    api::admissionregistration::v1: MutatingAdmissionPolicy MutatingAdmissionPolicyBinding MutatingWebhookConfiguration
        ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding ValidatingWebhookConfiguration;
    api::apps::v1: ControllerRevision DaemonSet DaemonSetStatus Deployment DeploymentStatus ReplicaSet ReplicaSetStatus
        StatefulSet StatefulSetStatus;
    api::authentication::v1: SelfSubjectReview TokenRequest TokenReview;
    api::authorization::v1: LocalSubjectAccessReview SelfSubjectAccessReview SelfSubjectRulesReview SubjectAccessReview;
    api::autoscaling::v1: Scale;
    api::autoscaling::v2: HorizontalPodAutoscaler;
    api::batch::v1: CronJob Job JobStatus;
    api::certificates::v1: CertificateSigningRequest ClusterTrustBundle PodCertificateRequest;
    api::coordination::v1: Lease LeaseSpec;
    api::core::v1: Binding ComponentStatus ConfigMap Endpoints Event LimitRange Namespace Node NodeStatus
        PersistentVolume PersistentVolumeClaim Pod PodSpec PodStatus PodTemplate PodTemplateSpec
        ReplicationController ResourceQuota Secret Service ServiceAccount Taint Volume;
    api::discovery::v1: EndpointSlice;
    api::events::v1: Event;
    api::flowcontrol::v1: FlowSchema PriorityLevelConfiguration;
    api::networking::v1: IPAddress Ingress IngressClass NetworkPolicy ServiceCIDR;
    api::node::v1: RuntimeClass;
    api::policy::v1: Eviction PodDisruptionBudget;
    api::rbac::v1: ClusterRole ClusterRoleBinding Role RoleBinding;
    api::resource::v1: DeviceClass DeviceTaintRule ResourceClaim ResourceClaimTemplate ResourceSlice;
    api::scheduling::v1: PriorityClass;
    api::storage::v1: CSIDriver CSINode CSIStorageCapacity StorageClass VolumeAttachment VolumeAttributesClass;
    api::storagemigration::v1: StorageVersionMigration;
    apiextensions_apiserver::pkg::apis::apiextensions::v1: CustomResourceDefinition CustomResourceValidation;
    apimachinery::pkg::apis::meta::v1: DeleteOptions LabelSelector ObjectMeta;
    kube_aggregator::pkg::apis::apiregistration::v1: APIService;
}

codecs!(@one crate::pod_preset::PodPreset);
