//! The defaults, validation and deletion of Namespaces. A deleted Namespace remains until its
//! `spec.finalizers` are removed, which happens once the Namespace is empty.
//!
//! Follows `pkg/registry/core/namespace` and `ValidateNamespace*` of `pkg/apis/core/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::core::v1::{Namespace, NamespaceStatus};

use crate::meta::{self, NameRule};
use crate::strategy::{Grace, Strategy, Subresource, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty};

const NAME_LABEL: &str = "kubernetes.io/metadata.name";
const FINALIZER: &str = "kubernetes";

impl Strategy for Namespace {
    const RETURN_DELETED_OBJECT: bool = true;
    const NAME: NameRule = NameRule::DnsLabel;
    const SELECTABLE_FIELDS: &'static [&'static str] = &["status.phase"];
    const SUBRESOURCES: &'static [Subresource<Self>] = &[Subresource {
        name: "finalize",
        prepare: |new, old| {
            meta::keep_server_fields(&mut new.metadata, &old.metadata);
            new.status.clone_from(&old.status);
        },
        validate: |new, old| meta::validate_update(&new.metadata, &old.metadata),
    }];

    fn apply_defaults(&mut self) {
        if let Some(name) = self.metadata.name.clone().filter(|name| !name.is_empty()) {
            self.metadata
                .labels
                .get_or_insert_default()
                .insert(NAME_LABEL.to_owned(), name);
        }
        let status = self.status.get_or_insert_with(NamespaceStatus::default);
        default_if_empty(&mut status.phase, "Active");
    }

    fn prepare_create(&mut self) {
        // The defaults are applied again, because `NAME_LABEL` can only be set once the server
        // has turned `generateName` into a name.
        self.status = None;
        self.apply_defaults();
        let finalizers = self
            .spec
            .get_or_insert_default()
            .finalizers
            .get_or_insert_default();
        if !finalizers.iter().any(|name| name == FINALIZER) {
            finalizers.push(FINALIZER.to_owned());
        }
    }

    /// Only the `finalize` subresource may change `spec.finalizers`.
    fn prepare_update(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        self.status.clone_from(&old.status);
    }

    // This method has the implementation that most kinds share.
    standard_methods!(prepare_status);

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_finalizers(&mut errors, self);
        errors.into_errors()
    }

    fn validate_update(&self, _: &Self) -> FieldErrors {
        FieldErrors::new()
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let phase = self
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref())
            .unwrap_or_default();
        let at = FieldPath::Root.child("status");
        // Upstream capitalizes this field in its errors.
        let at = at.child("Phase");
        match self.metadata.deletion_timestamp {
            None if phase != "Active" => errors.invalid(
                &at,
                phase,
                "may only be 'Active' if `deletionTimestamp` is empty",
            ),
            Some(_) if phase != "Terminating" => {
                errors.invalid(
                    &at,
                    phase,
                    "may only be 'Terminating' if `deletionTimestamp` is not empty",
                );
            }
            _ => {}
        }
        errors.into_errors()
    }

    /// A Namespace has no deletion grace period.
    fn grace(&self, _: Option<i64>) -> Grace {
        Grace::Immediate
    }

    fn begin_deletion(&mut self) {
        self.metadata.deletion_grace_period_seconds = None;
        self.status.get_or_insert_default().phase = Some("Terminating".to_owned());
    }

    /// Whether `spec.finalizers` still delays the Namespace's removal.
    fn is_removal_blocked(&self) -> bool {
        self.spec
            .as_ref()
            .and_then(|spec| spec.finalizers.as_ref())
            .is_some_and(|finalizers| !finalizers.is_empty())
    }

    fn field(&self, path: &str) -> Option<String> {
        let phase = || {
            self.status
                .as_ref()
                .and_then(|status| status.phase.clone())
                .unwrap_or_default()
        };
        (path == "status.phase").then(phase)
    }
}

fn validate_finalizers(errors: &mut ErrorList, namespace: &Namespace) {
    let at = FieldPath::Root.child("spec");
    let at = at.child("finalizers");
    let names = namespace
        .spec
        .as_ref()
        .and_then(|spec| spec.finalizers.as_ref());
    for name in names.into_iter().flatten() {
        meta::namespace_finalizer(errors, name, &at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Resource, Typed};
    use serde_json::json;

    #[test]
    fn a_new_namespace_is_active_and_has_a_finalizer() {
        let namespaces = Typed::<Namespace>::NEW;
        let mut object = namespaces
            .from_value(json!({"metadata": {"name": "a"}, "status": {"phase": "Terminating"}}))
            .unwrap();
        namespaces.apply_defaults(&mut *object);
        namespaces.prepare_create(&mut *object);
        assert_eq!(namespaces.validate(&*object).message(), "[]");
        let value = object.to_value();
        assert_eq!(value["spec"], json!({"finalizers": ["kubernetes"]}));
        assert_eq!(value["status"], json!({"phase": "Active"}));
        assert_eq!(
            value["metadata"]["labels"],
            json!({"kubernetes.io/metadata.name": "a"})
        );
        assert!(namespaces.is_removal_blocked(&*object));
        namespaces.begin_deletion(&mut *object);
        assert_eq!(
            namespaces.field(&*object, "status.phase").as_deref(),
            Some("Terminating")
        );
        let dotted = namespaces
            .from_value(json!({"metadata": {"name": "a.b"}}))
            .unwrap();
        assert!(
            namespaces
                .validate(&*dotted)
                .message()
                .contains("metadata.name: Invalid value: \"a.b\"")
        );
    }
}
