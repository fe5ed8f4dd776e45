//! Validation of IPAddresses. An IPAddress allocates one address of a ServiceCIDR to an object,
//! such as a Service.
//!
//! Follows `ValidateIPAddress` of `pkg/apis/networking/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::networking::v1::IPAddress;

use crate::meta::NameRule;
use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

impl Strategy for IPAddress {
    const NAME: NameRule = NameRule::Ip;
    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let parent = &self.spec.parent_ref;
        let at = FieldPath::Root.child("spec");
        let at = at.child("parentRef");
        if *parent == Default::default() {
            errors.required(&at, "");
            return errors.into_errors();
        }
        if let Some(group) = non_empty(&parent.group) {
            errors.report_problems(&at.child("group"), group, names::dns_subdomain(group));
        }
        for (name, value) in [("resource", &parent.resource), ("name", &parent.name)] {
            if value.is_empty() {
                errors.required(&at.child(name), "");
            } else {
                errors.report_problems(&at.child(name), value, names::path_segment(value));
            }
        }
        if let Some(namespace) = non_empty(&parent.namespace) {
            errors.report_problems(
                &at.child("namespace"),
                namespace,
                names::path_segment(namespace),
            );
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = self.validate();
        let mut error_list = ErrorList::new();
        error_list.immutable(
            &FieldPath::Root.child("spec").child("parentRef"),
            &self.spec.parent_ref,
            &old.spec.parent_ref,
        );
        errors.extend(error_list.into_errors());
        errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Resource, Typed};
    use serde_json::json;

    #[test]
    fn addresses() {
        let addresses = Typed::<IPAddress>::NEW;
        // `want` is a part of the error message, or `[]` if there is no error.
        for (name, parent, want) in [
            (
                "10.0.0.1",
                json!({"resource": "services", "namespace": "n", "name": "s"}),
                "[]",
            ),
            (
                "010.0.0.1",
                json!({"resource": "services", "name": "s"}),
                "metadata.name: Invalid value",
            ),
            ("10.0.0.1", json!({}), "spec.parentRef: Required value"),
            (
                "10.0.0.1",
                json!({"resource": "services", "name": ""}),
                "spec.parentRef.name: Required value",
            ),
        ] {
            let object = addresses
                .from_value(json!({"metadata": {"name": name}, "spec": {"parentRef": parent}}))
                .unwrap();
            let message = addresses.validate(&*object).message();
            assert!(message.contains(want), "{name}: {message}");
        }
    }
}
