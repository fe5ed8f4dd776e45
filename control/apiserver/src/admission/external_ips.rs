//! DenyServiceExternalIPs: refuses new `externalIPs` of a Service, and leaves existing ones. Off by default.
//! Upstream: plugin/pkg/admission/network/denyserviceexternalips.

use super::{Admission, New, Old};
use caravel_api::ApiError;
use k8s_openapi::api::core::v1::Service;
use std::collections::HashSet;

pub(super) fn deny(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    if !write.api.admission.deny_service_external_ips || !write.is("", "services") {
        return Ok(());
    }
    let before = addresses(old.and_then(|old| old.typed()));
    let after = addresses(object.as_deref().and_then(|new| new.typed()));
    if after.is_subset(&before) {
        return Ok(());
    }
    Err(write.forbidden("Use of external IPs is denied by admission control"))
}

fn addresses(service: Option<&Service>) -> HashSet<&String> {
    let spec = service.and_then(|service| service.spec.as_ref());
    spec.into_iter()
        .flat_map(|spec| spec.external_ips.iter().flatten())
        .collect()
}
