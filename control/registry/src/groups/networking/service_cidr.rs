//! Validates ServiceCIDRs, the ranges from which Services get their cluster IPs.
//!
//! Follows `ValidateServiceCIDR*` of `pkg/apis/networking/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use serde_json::json;

use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;

impl Strategy for ServiceCIDR {
    // A new object starts with an empty status, and an update keeps the old status.
    standard_methods!(prepare_create, prepare_update);

    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        crate::meta::reset_for_status_update(&mut self.metadata, &old.metadata);
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let at = FieldPath::Root.child("spec");
        let at = at.child("cidrs");
        let cidrs = cidrs(self);
        if cidrs.is_empty() {
            errors.required(&at, "at least one CIDR required");
        }
        for (index, cidr) in cidrs.iter().enumerate() {
            let at = at.index(index);
            match cidr.parse::<ipnet::IpNet>() {
                Err(_) => errors.report_problems(&at, cidr, names::cidr(cidr)),
                Ok(net) if net.trunc().to_string() != *cidr => {
                    errors.invalid(
                        &at,
                        cidr.as_str(),
                        "must be in canonical form (with no host bits set)",
                    );
                }
                Ok(_) => {}
            }
        }
        let ipv6_count = cidrs.iter().filter(|cidr| cidr.contains(':')).count();
        let ipv4_count = cidrs.len() - ipv6_count;
        if ipv4_count > 1 || ipv6_count > 1 {
            errors.invalid(&at, json!(cidrs), "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64");
        }
        errors.into_errors()
    }

    /// A CIDR of the second IP family may be appended. The existing CIDRs are immutable.
    fn validate_update(&self, old: &Self) -> FieldErrors {
        let (new, old) = (cidrs(self), cidrs(old));
        if !old.is_empty() && new.len() > old.len() && new.starts_with(old) {
            return self.validate();
        }
        let mut errors = ErrorList::new();
        errors.immutable(&FieldPath::Root.child("spec").child("cidrs"), &new, &old);
        errors.into_errors()
    }
}

fn cidrs(object: &ServiceCIDR) -> &[String] {
    object
        .spec
        .as_ref()
        .and_then(|spec| spec.cidrs.as_deref())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cidrs_are_validated_and_can_only_be_appended_to() {
        let network = |cidrs: &[&str]| {
            serde_json::from_value::<ServiceCIDR>(json!({"spec": {"cidrs": cidrs}})).unwrap()
        };
        // Each case has the CIDRs and a part of the error message. `[]` means that there is no
        // error.
        for (cidrs, want) in [
            (&["10.43.0.0/16"][..], "[]"),
            (&["10.43.0.0/16", "fd00::/112"], "[]"),
            (
                &[],
                "spec.cidrs: Required value: at least one CIDR required",
            ),
            (&["10.43.0.1/16"], "must be in canonical form"),
            (
                &["10.43.0.0/16", "10.44.0.0/16"],
                "may specify no more than one IP for each IP family",
            ),
            (&["x"], "must be a valid CIDR value"),
        ] {
            let message = network(cidrs).validate().message();
            assert!(message.contains(want), "{cidrs:?}: {message}");
        }
        let old = network(&["10.43.0.0/16"]);
        assert!(
            network(&["10.43.0.0/16", "fd00::/112"])
                .validate_update(&old)
                .is_empty()
        );
        assert!(
            network(&["10.44.0.0/16"])
                .validate_update(&old)
                .message()
                .contains("field is immutable")
        );
    }
}
