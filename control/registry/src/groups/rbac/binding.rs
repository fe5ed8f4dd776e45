//! Defaults and validation of RoleBindings and ClusterRoleBindings. Their `roleRef` is immutable.
//!
//! Follows `pkg/apis/rbac/{v1,validation}`.

use caravel_api::FieldErrors;
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding, RoleRef, Subject};
use serde_json::json;

use crate::meta::NameRule;
use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

const GROUP: &str = "rbac.authorization.k8s.io";

impl Strategy for RoleBinding {
    const NAME: NameRule = NameRule::PathSegment;
    const ALLOW_CREATE_ON_UPDATE: bool = true;

    fn apply_defaults(&mut self) {
        defaults(&mut self.role_ref, self.subjects.as_deref_mut());
    }

    fn validate(&self) -> FieldErrors {
        let namespaced = true;
        validate(
            &self.role_ref,
            self.subjects.as_deref(),
            &["ClusterRole", "Role"],
            namespaced,
        )
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        forbid_role_ref_change(&self.role_ref, &old.role_ref, self.validate())
    }
}

impl Strategy for ClusterRoleBinding {
    const NAME: NameRule = NameRule::PathSegment;
    const ALLOW_CREATE_ON_UPDATE: bool = true;

    fn apply_defaults(&mut self) {
        defaults(&mut self.role_ref, self.subjects.as_deref_mut());
    }

    fn validate(&self) -> FieldErrors {
        let namespaced = false;
        validate(
            &self.role_ref,
            self.subjects.as_deref(),
            &["ClusterRole"],
            namespaced,
        )
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        forbid_role_ref_change(&self.role_ref, &old.role_ref, self.validate())
    }
}

fn defaults(role: &mut RoleRef, subjects: Option<&mut [Subject]>) {
    if non_empty(&role.api_group).is_none() {
        role.api_group = Some(GROUP.to_owned());
    }
    for subject in subjects.unwrap_or_default() {
        match subject.kind.as_str() {
            "User" | "Group" if non_empty(&subject.api_group).is_none() => {
                subject.api_group = Some(GROUP.to_owned())
            }
            "ServiceAccount" if subject.api_group.as_deref() == Some("") => {
                subject.api_group = None
            }
            _ => {}
        }
    }
}

fn forbid_role_ref_change(new: &RoleRef, old: &RoleRef, mut errors: FieldErrors) -> FieldErrors {
    let mut error_list = ErrorList::new();
    if new != old {
        error_list.invalid(
            &FieldPath::Root.child("roleRef"),
            json!(new),
            "cannot change roleRef",
        );
    }
    errors.extend(error_list.into_errors());
    errors
}

/// Validates a binding. `kinds` are the kinds of role that it may refer to, and `namespaced` is
/// true for a RoleBinding.
fn validate(
    role: &RoleRef,
    subjects: Option<&[Subject]>,
    kinds: &[&str],
    namespaced: bool,
) -> FieldErrors {
    let mut errors = ErrorList::new();
    let at = FieldPath::Root.child("roleRef");
    if role.api_group.as_deref() != Some(GROUP) {
        errors.not_supported(
            &at.child("apiGroup"),
            role.api_group.as_deref().unwrap_or_default(),
            &[GROUP],
        );
    }
    if !kinds.contains(&role.kind.as_str()) {
        errors.not_supported(&at.child("kind"), role.kind.as_str(), kinds);
    }
    if role.name.is_empty() {
        errors.required(&at.child("name"), "");
    } else {
        errors.report_problems(
            &at.child("name"),
            &role.name,
            names::path_segment(&role.name),
        );
    }
    let at = FieldPath::Root.child("subjects");
    for (index, subject) in subjects.unwrap_or_default().iter().enumerate() {
        validate_subject(&mut errors, subject, namespaced, &at.index(index));
    }
    errors.into_errors()
}

fn validate_subject(errors: &mut ErrorList, subject: &Subject, namespaced: bool, at: &FieldPath) {
    if subject.name.is_empty() {
        errors.required(&at.child("name"), "");
    }
    let group = subject.api_group.as_deref().unwrap_or_default();
    match subject.kind.as_str() {
        "ServiceAccount" => {
            if !subject.name.is_empty() {
                errors.report_problems(
                    &at.child("name"),
                    &subject.name,
                    names::dns_subdomain(&subject.name),
                );
            }
            if !group.is_empty() {
                errors.not_supported(&at.child("apiGroup"), group, &[""]);
            }
            if !namespaced && non_empty(&subject.namespace).is_none() {
                errors.required(&at.child("namespace"), "");
            }
        }
        "User" | "Group" => {
            if group != GROUP {
                errors.not_supported(&at.child("apiGroup"), group, &[GROUP]);
            }
        }
        other => errors.not_supported(
            &at.child("kind"),
            other,
            &["Group", "ServiceAccount", "User"],
        ),
    }
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;

    #[test]
    fn bindings() {
        for (role, subject, want) in [
            (
                json!({"kind": "Role", "name": "r"}),
                json!({"kind": "User", "name": "jane"}),
                "[]",
            ),
            (
                json!({"kind": "Role", "name": "r"}),
                json!({"kind": "ServiceAccount", "name": "sa", "namespace": "n"}),
                "[]",
            ),
            (
                json!({"kind": "Rule", "name": "r"}),
                json!({"kind": "User", "name": "jane"}),
                "roleRef.kind: Unsupported value: \"Rule\": supported values: \"ClusterRole\", \"Role\"",
            ),
            (
                json!({"kind": "Role", "name": ""}),
                json!({"kind": "User", "name": "jane"}),
                "roleRef.name: Required value",
            ),
            (
                json!({"kind": "Role", "name": "r"}),
                json!({"kind": "Robot", "name": "x"}),
                "subjects[0].kind: Unsupported value: \"Robot\"",
            ),
            (
                json!({"kind": "Role", "name": "r"}),
                json!({"kind": "User", "name": ""}),
                "subjects[0].name: Required value",
            ),
        ] {
            let mut binding: RoleBinding =
                serde_json::from_value(json!({"roleRef": role, "subjects": [subject]})).unwrap();
            binding.apply_defaults();
            let message = binding.validate().message();
            assert!(message.contains(want), "{message}");
        }
        let bind = |name: &str| {
            let mut binding: ClusterRoleBinding =
                serde_json::from_value(json!({"roleRef": {"kind": "ClusterRole", "name": name}}))
                    .unwrap();
            binding.apply_defaults();
            binding
        };
        assert!(
            bind("a")
                .validate_update(&bind("b"))
                .message()
                .contains("cannot change roleRef")
        );
    }
}
