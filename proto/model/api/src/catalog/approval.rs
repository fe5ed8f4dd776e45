//! The approval annotation that a CRD needs in a protected group (`k8s.io`, `kubernetes.io` and
//! their subdomains).
//!
//! Follows `apiextensions-apiserver/pkg/apihelpers/helpers.go`.

/// The annotation's key. Its value is the URL of the API review, or a reason that starts with
/// `unapproved`.
pub const ANNOTATION: &str = "api-approved.kubernetes.io";

/// The state of a CRD's approval annotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Approval {
    Missing,
    /// The value starts with `unapproved`, which is accepted in place of a review.
    Bypassed,
    Approved,
    Invalid,
}

/// Whether the group is reserved for the Kubernetes project.
pub fn is_protected(group: &str) -> bool {
    ["k8s.io", "kubernetes.io"].iter().any(|domain| {
        let rest = group.strip_suffix(domain);
        rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    })
}

impl Approval {
    pub fn read(annotation: &str) -> Approval {
        let has_host = |(scheme, rest): (&str, &str)| {
            !scheme.is_empty() && !rest.is_empty() && !rest.starts_with('/')
        };
        if annotation.is_empty() {
            Approval::Missing
        } else if annotation.starts_with("unapproved") {
            Approval::Bypassed
        } else if annotation.split_once("://").is_some_and(has_host) {
            Approval::Approved
        } else {
            Approval::Invalid
        }
    }

    /// The message that explains this state to users.
    pub fn reason(self, annotation: &str) -> String {
        let must = format!("protected groups must have approval annotation {ANNOTATION:?}");
        let see = "see https://github.com/kubernetes/enhancements/pull/1111";
        match self {
            Approval::Missing => format!("{must}, {see}"),
            Approval::Invalid => {
                format!("{must} with either a URL or a reason starting with \"unapproved\", {see}")
            }
            Approval::Bypassed => format!("not approved: {annotation:?}"),
            Approval::Approved => format!("approved in {annotation}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protected_groups_and_approval_annotations() {
        for (group, protected) in [
            ("k8s.io", true),
            ("gateway.networking.k8s.io", true),
            ("x.kubernetes.io", true),
            ("notk8s.io", false),
            ("example.com", false),
        ] {
            assert_eq!(is_protected(group), protected, "{group}");
        }
        for (annotation, approval) in [
            ("", Approval::Missing),
            ("unapproved, an experiment", Approval::Bypassed),
            ("https://github.com/x/y/pull/1", Approval::Approved),
            ("yes", Approval::Invalid),
        ] {
            assert_eq!(Approval::read(annotation), approval, "{annotation}");
        }
    }
}
