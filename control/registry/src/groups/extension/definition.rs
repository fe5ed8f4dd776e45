//! Defaults and validates CRDs. A deleted CRD keeps a finalizer until its custom resources are
//! deleted.
//!
//! Follows `apiextensions-apiserver/pkg/registry/customresourcedefinition` and
//! `pkg/apis/apiextensions/v1/defaults.go`.

use caravel_api::{FieldErrors, ObjectMetaExt, time};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceConversion, CustomResourceDefinition, CustomResourceDefinitionCondition,
    CustomResourceDefinitionSpec, CustomResourceDefinitionStatus, JSONSchemaProps,
};

use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty, omit_empty};

mod approval;
mod defaults;
mod names;
mod schema;
mod spec;
mod structure;
mod validations;

#[cfg(test)]
mod tests;

/// The finalizer that keeps a CRD until its custom resources are deleted.
pub const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

impl Strategy for CustomResourceDefinition {
    const TRACKS_GENERATION: bool = true;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;
    const ALLOW_UNQUALIFIED_FINALIZERS: bool = true;
    const KEEPS_EMPTY_COLLECTIONS: bool = true;

    fn normalise(&mut self) {
        omit_empty(&mut self.spec.preserve_unknown_fields);
        omit_empty(&mut self.spec.names.categories);
        omit_empty(&mut self.spec.names.short_names);
        for version in &mut self.spec.versions {
            omit_empty(&mut version.deprecated);
            omit_empty(&mut version.additional_printer_columns);
            omit_empty(&mut version.selectable_fields);
            // In Go, `subresources.status` is a struct without fields, so decoding drops any
            // content. The Rust type holds arbitrary JSON, so the content is dropped here.
            if let Some(subresources) = &mut version.subresources
                && let Some(status) = &mut subresources.status
            {
                status.0 = serde_json::json!({});
            }
        }
        if let Some(status) = &mut self.status {
            omit_empty(&mut status.conditions);
            omit_empty(&mut status.stored_versions);
        }
    }

    fn apply_defaults(&mut self) {
        let names = &mut self.spec.names;
        default_if_empty(&mut names.singular, &names.kind.to_lowercase());
        if !names.kind.is_empty() {
            default_if_empty(&mut names.list_kind, &format!("{}List", names.kind));
        }
        let conversion = self
            .spec
            .conversion
            .get_or_insert_with(|| CustomResourceConversion {
                strategy: "None".to_owned(),
                webhook: None,
            });
        let webhook = conversion.webhook.as_mut();
        let client = webhook.and_then(|webhook| webhook.client_config.as_mut());
        if let Some(service) = client.and_then(|client| client.service.as_mut()) {
            service.port.get_or_insert(443);
        }
    }

    fn prepare_create(&mut self) {
        self.status = Some(CustomResourceDefinitionStatus::default());
        record_storage_version(self);
    }

    fn prepare_update(&mut self, old: &Self) {
        self.status.clone_from(&old.status);
        record_storage_version(self);
    }

    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        let (metadata, stored) = (&mut self.metadata, &old.metadata);
        metadata.labels.clone_from(&stored.labels);
        metadata.annotations.clone_from(&stored.annotations);
        metadata.finalizers.clone_from(&stored.finalizers);
        metadata
            .owner_references
            .clone_from(&stored.owner_references);
    }

    standard_methods!(increments_generation);

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_name(&mut errors, self);
        spec::validate(&mut errors, &self.spec, None);
        validate_status_fields(&mut errors, self);
        // Check the annotation `api-approved.kubernetes.io`.
        approval::validate(&mut errors, self, None);
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        spec::validate(&mut errors, &self.spec, Some(&old.spec));
        let at = FieldPath::Root.child("spec");
        let names_at = at.child("names");
        let (names, old_names) = (&self.spec.names, &old.spec.names);
        let is_established = is_condition_true(old, "Established");
        if is_established {
            errors.immutable(&at.child("scope"), &self.spec.scope, &old.spec.scope);
            errors.immutable(&names_at.child("kind"), &names.kind, &old_names.kind);
        }
        errors.immutable(&at.child("group"), &self.spec.group, &old.spec.group);
        errors.immutable(&names_at.child("plural"), &names.plural, &old_names.plural);
        validate_status_fields(&mut errors, self);
        approval::validate(&mut errors, self, Some(old));
        errors.into_errors()
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        if let Some(accepted) = self
            .status
            .as_ref()
            .and_then(|status| status.accepted_names.as_ref())
        {
            let at = FieldPath::Root.child("status");
            names::validate(&mut errors, accepted, &at.child("acceptedNames"));
        }
        errors.into_errors()
    }

    fn warnings(&self, old: Option<&Self>) -> Vec<String> {
        let before = old
            .map(|old| schema_warnings(&old.spec))
            .unwrap_or_default();
        let mut warnings = schema_warnings(&self.spec);
        warnings.retain(|warning| !before.contains(warning));
        warnings
    }

    /// Keeps the first delete request from removing a CRD that has no finalizer yet. That request
    /// only sets the deletion timestamp, and `begin_deletion` adds the cleanup finalizer.
    fn is_removal_blocked(&self) -> bool {
        self.metadata.deletion_timestamp.is_none()
    }

    fn begin_deletion(&mut self) {
        let finalizers = self.metadata.finalizers.get_or_insert_default();
        if !finalizers.iter().any(|name| name == CLEANUP) {
            finalizers.push(CLEANUP.to_owned());
        }
        set_condition(
            self,
            "Terminating",
            true,
            "InstanceDeletionPending",
            "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon",
        );
    }
}

/// Adds the current storage version to `status.storedVersions`.
fn record_storage_version(definition: &mut CustomResourceDefinition) {
    let storage = definition
        .spec
        .versions
        .iter()
        .find(|version| version.storage);
    let Some(name) = storage.map(|version| version.name.clone()) else {
        return;
    };
    let status = definition.status.get_or_insert_default();
    let stored = status.stored_versions.get_or_insert_default();
    if !stored.contains(&name) {
        stored.push(name);
    }
}

/// Whether the CRD's condition of this type is `True`.
pub fn is_condition_true(definition: &CustomResourceDefinition, condition_type: &str) -> bool {
    let status = definition.status.iter();
    status
        .flat_map(|status| status.conditions.iter().flatten())
        .any(|condition| condition.type_ == condition_type && condition.status == "True")
}

/// Sets a condition. `lastTransitionTime` changes only if the status does.
pub fn set_condition(
    definition: &mut CustomResourceDefinition,
    condition_type: &str,
    is_true: bool,
    reason: &str,
    message: &str,
) {
    let status = if is_true { "True" } else { "False" };
    let conditions = definition
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    let existing_index = conditions
        .iter()
        .position(|existing| existing.type_ == condition_type);
    let since = existing_index
        .map(|index| &conditions[index])
        .filter(|existing| existing.status == status)
        .and_then(|existing| existing.last_transition_time.clone());
    let condition = CustomResourceDefinitionCondition {
        type_: condition_type.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(since.unwrap_or_else(|| time::time(time::now()))),
        ..CustomResourceDefinitionCondition::default()
    };
    match existing_index {
        Some(index) => conditions[index] = condition,
        None => conditions.push(condition),
    }
}

fn validate_name(errors: &mut ErrorList, definition: &CustomResourceDefinition) {
    let spec = &definition.spec;
    let name = definition.metadata.name();
    if name != format!("{}.{}", spec.names.plural, spec.group) {
        let at = FieldPath::Root.child("metadata");
        errors.invalid(
            &at.child("name"),
            name,
            r#"must be spec.names.plural+"."+spec.group"#,
        );
    }
}

fn validate_status_fields(errors: &mut ErrorList, definition: &CustomResourceDefinition) {
    let at = FieldPath::Root.child("status");
    let status = definition.status.clone().unwrap_or_default();
    if let Some(accepted) = &status.accepted_names {
        names::validate(errors, accepted, &at.child("acceptedNames"));
    }
    let at = at.child("storedVersions");
    let stored = status.stored_versions.unwrap_or_default();
    let versions = &definition.spec.versions;
    if stored.is_empty() {
        let detail = "must have at least one stored version";
        errors.invalid(&at, serde_json::json!(stored), detail);
        return;
    }
    for version in versions.iter().filter(|version| version.storage) {
        if !stored.contains(&version.name) {
            let detail = format!("must have the storage version {}", version.name);
            errors.invalid(&at, serde_json::json!(stored), detail);
        }
    }
    for (index, name) in stored.iter().enumerate() {
        if !versions.iter().any(|version| version.name == *name) {
            let detail = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
            );
            errors.invalid(&at.index(index), name.as_str(), detail);
        }
    }
}

/// Returns warnings about schema features that are valid but probably mistakes.
fn schema_warnings(spec: &CustomResourceDefinitionSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut warn = |warning: String| {
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    };
    for version in &spec.versions {
        let schema = version.schema.as_ref();
        let Some(schema) = schema.and_then(|schema| schema.open_api_v3_schema.as_ref()) else {
            continue;
        };
        schema::visit_all(schema, &mut |schema: &JSONSchemaProps| {
            let format = schema.format.as_deref().unwrap_or_default();
            let known = match schema.type_.as_deref().unwrap_or_default() {
                "" | "string" => caravel_schema::structural::is_known_format(format),
                "integer" => matches!(format, "int32" | "int64"),
                "number" => matches!(format, "float" | "double"),
                _ => false,
            };
            if !format.is_empty() && !known {
                warn(format!("unrecognized format {format:?}"));
            }
            let item_type = schema::items(schema).and_then(|items| items.type_.as_deref());
            if schema.x_kubernetes_list_type.as_deref() == Some("set")
                && let Some(kind @ ("object" | "array")) = item_type
            {
                warn(format!(
                    "x-kubernetes-list-type: set for items of type {kind:?} is not supported by server-side apply or CEL validation rules"
                ));
            }
        });
    }
    warnings
}
