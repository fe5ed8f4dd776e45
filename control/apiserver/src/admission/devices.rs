//! Dynamic Resource Allocation: checks that the user may request admin access to devices, allocate
//! a ResourceClaim, or report the status of a driver's devices.
//! Upstream: pkg/registry/resource/utils.go.

use super::{Admission, New, Old};
use crate::authorization;
use caravel_api::{ApiError, FieldError, FieldErrors, Kind, Path};
use caravel_auth::Attributes;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::resource::v1::{
    ResourceClaim, ResourceClaimSpec, ResourceClaimStatus, ResourceClaimTemplate,
};
use std::collections::BTreeSet;

const GROUP: &str = "resource.k8s.io";
const ADMIN_ACCESS: &str = "resource.kubernetes.io/admin-access";

/// Checks the status in an update of a ResourceClaim, and the requests in the creation of a
/// ResourceClaim or a ResourceClaimTemplate. `write` is the request that is being admitted.
pub(super) fn admit(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let Some(object) = object.as_deref() else {
        return Ok(());
    };
    if write.target.resource_type.group != GROUP {
        return Ok(());
    }
    let checked = if let Some(claim) = object.typed::<ResourceClaim>() {
        match old.and_then(|old| old.typed::<ResourceClaim>()) {
            Some(old_claim) => check_status(
                write,
                &claim.status.clone().unwrap_or_default(),
                &old_claim.status.clone().unwrap_or_default(),
            ),
            None => check_requests(write, claim.spec.as_ref()),
        }
    } else if old.is_none()
        && let Some(template) = object.typed::<ResourceClaimTemplate>()
    {
        // A template is checked only when it is created, because its spec is immutable.
        let claim_spec = template.spec.as_ref().and_then(|spec| spec.spec.as_ref());
        check_requests(write, claim_spec)
    } else {
        Ok(())
    };
    checked.map_err(|(path, why)| {
        let errors = FieldErrors(vec![FieldError::forbidden(&Path::new(path), why)]);
        ApiError::invalid(&write.target.resource_type, &write.target.name, &errors)
    })
}

/// The error holds the path of the forbidden field, and the reason.
type Checked = Result<(), (&'static str, String)>;

fn check_requests(write: &Admission<'_>, spec: Option<&ResourceClaimSpec>) -> Checked {
    let requests = spec.and_then(|spec| spec.devices.as_ref()?.requests.as_ref());
    let mut exact = requests
        .into_iter()
        .flatten()
        .filter_map(|request| request.exactly.as_ref());
    if exact.any(|request| request.admin_access == Some(true)) {
        return check_admin_access(write, "spec.devices.requests");
    }
    Ok(())
}

fn check_admin_access(write: &Admission<'_>, path: &'static str) -> Checked {
    let namespace = write
        .snapshot
        .entry(&Namespace::resource_type().key("", &write.target.namespace));
    if namespace.is_some_and(|namespace| {
        namespace
            .meta
            .labels
            .get(ADMIN_ACCESS)
            .is_some_and(|value| value == "true")
    }) {
        return Ok(());
    }
    Err((
        path,
        format!(
            "admin access to devices requires the `{ADMIN_ACCESS}: true` label on the containing namespace"
        ),
    ))
}

fn has_admin_access(status: &ResourceClaimStatus) -> bool {
    let results = status
        .allocation
        .as_ref()
        .and_then(|allocation| allocation.devices.as_ref()?.results.as_ref());
    results
        .into_iter()
        .flatten()
        .any(|result| result.admin_access == Some(true))
}

/// Checks the three status changes that need a permission of their own:
///
/// - Newly allocated admin access needs a label on the namespace.
/// - A change of `allocation` or `reservedFor` needs access to `resourceclaims/binding`.
/// - A change of a driver's entries in `devices` needs access to `resourceclaims/driver`.
fn check_status(
    write: &Admission<'_>,
    new: &ResourceClaimStatus,
    old: &ResourceClaimStatus,
) -> Checked {
    if has_admin_access(new) && !has_admin_access(old) {
        check_admin_access(write, "status.allocation.devices.results")?;
    }
    check_binding(write, new, old)?;
    check_device_status(write, new, old)
}

/// Whether the user has the verb `<verb_prefix>update` or `<verb_prefix>patch` on a subresource of
/// ResourceClaims.
fn may_update(
    write: &Admission<'_>,
    verb_prefix: &str,
    subresource: &str,
    namespace: &str,
    name: &str,
) -> bool {
    ["update", "patch"].iter().any(|verb| {
        let verb = format!("{verb_prefix}{verb}");
        let attributes =
            Attributes::resource(write.user, &verb, GROUP, "resourceclaims", namespace);
        let attributes = attributes.sub(subresource).named(name);
        authorization::decide(&write.inputs.store, &attributes).is_allowed()
    })
}

fn check_binding(
    write: &Admission<'_>,
    new: &ResourceClaimStatus,
    old: &ResourceClaimStatus,
) -> Checked {
    let changes_binding = new.allocation != old.allocation || new.reserved_for != old.reserved_for;
    let (no_prefix, all_namespaces, all_names) = ("", "", "");
    if changes_binding && !may_update(write, no_prefix, "binding", all_namespaces, all_names) {
        return Err(("status.allocation", r#"changing status.allocation or status.reservedFor requires resource="resourceclaims/binding" permission"#.to_owned()));
    }
    Ok(())
}

fn check_device_status(
    write: &Admission<'_>,
    new: &ResourceClaimStatus,
    old: &ResourceClaimStatus,
) -> Checked {
    // Changing a driver's entries needs the verb `arbitrary-node:update` (or `patch`). For a
    // service account on the claim's own node, `associated-node:update` is enough.
    let node = write
        .user
        .extra
        .get("authentication.kubernetes.io/node-name");
    let on_node = write.user.as_service_account().is_some()
        && node.is_some_and(|node| Some(node) == allocated_node(new));
    let namespace = write.target.namespace.as_str();
    for driver in changed_drivers(new, old) {
        let may_report = may_update(write, "arbitrary-node:", "driver", namespace, driver)
            || on_node && may_update(write, "associated-node:", "driver", namespace, driver);
        if !may_report {
            let verb = if on_node {
                "associated-node:update"
            } else {
                "arbitrary-node:update"
            };
            let refused =
                Attributes::resource(write.user, verb, GROUP, "resourceclaims", namespace);
            let refused = refused.sub("driver").named(driver).forbidden_message("");
            return Err((
                "status.devices",
                format!(
                    r#"changing status.devices requires resource="resourceclaims/driver" permission: {refused}"#
                ),
            ));
        }
    }
    Ok(())
}

/// The drivers whose entries in `status.devices` changed. Only the drivers of allocated devices are
/// considered, because validation refuses entries for other devices.
fn changed_drivers<'a>(
    new: &'a ResourceClaimStatus,
    old: &ResourceClaimStatus,
) -> BTreeSet<&'a str> {
    let results = new
        .allocation
        .as_ref()
        .and_then(|allocation| allocation.devices.as_ref()?.results.as_ref());
    // A valid allocation has at most 32 results. Ignoring any more bounds the work for an invalid
    // one, because each driver costs a comparison and possibly an authorization.
    let drivers = results
        .into_iter()
        .flatten()
        .take(32)
        .map(|result| result.driver.as_str());
    let differs = |driver: &&str| {
        let [new, old] = [new, old].map(|status| {
            status
                .devices
                .iter()
                .flatten()
                .filter(|device| device.driver == *driver)
        });
        !new.eq(old)
    };
    drivers.filter(differs).collect()
}

/// The node that the claim is allocated to, if the node selector only matches on the node's name.
/// The name is returned as a list, for comparison with `node-name` in the user's `extra`.
fn allocated_node(status: &ResourceClaimStatus) -> Option<&Vec<String>> {
    let [term] = &status
        .allocation
        .as_ref()?
        .node_selector
        .as_ref()?
        .node_selector_terms[..]
    else {
        return None;
    };
    match (term.match_fields.as_deref()?, &term.match_expressions) {
        ([field], None) if field.key == "metadata.name" && field.operator == "In" => {
            field.values.as_ref()
        }
        _ => None,
    }
}
