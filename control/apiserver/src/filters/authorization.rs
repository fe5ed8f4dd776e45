//! Authorizes a request, and records the decision for the audit log.

use crate::authorization::{decide, require_allowed};
use crate::filters::audit::AuditContext;
use crate::request::context::RequestContext;
use caravel_api::ApiError;
use caravel_auth::Attributes;
use caravel_store::Store;

pub(super) fn authorize(
    store: &Store,
    context: &RequestContext,
    audit: &mut AuditContext,
) -> Result<(), ApiError> {
    let mut check = |attributes: Attributes<'_>| {
        let decision = decide(store, &attributes);
        audit.record_decision(decision.is_allowed(), decision.reason());
        require_allowed(&attributes, &decision)
    };
    let Some(resources) = context.multiplexed_watches else {
        return check(context.info.attributes(&context.user));
    };
    // Some endpoints combine the watches of several resources into one stream, such as the endpoint
    // from which nodes read Services, EndpointSlices and Nodes. Such a request needs the permission
    // to list and watch each of those resources.
    for (group, resource) in resources {
        for verb in ["list", "watch"] {
            check(Attributes::resource(
                &context.user,
                verb,
                group,
                resource,
                "",
            ))?;
        }
    }
    Ok(())
}
