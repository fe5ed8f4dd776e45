//! NetworkPolicies. Writes are refused: nothing would enforce them.

use caravel_api::FieldErrors;
use k8s_openapi::api::networking::v1::NetworkPolicy;

use crate::strategy::Strategy;

impl Strategy for NetworkPolicy {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("NetworkPolicy")
    }
}
