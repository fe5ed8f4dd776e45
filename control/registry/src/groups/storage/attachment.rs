//! Prepares and validates VolumeAttachments. Follows Kubernetes' `pkg/apis/storage/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::core::v1::PersistentVolumeSpec;
use k8s_openapi::api::storage::v1::VolumeAttachment;

use super::{claim, volume};
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;

const ONE_SOURCE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
const METADATA_MAX: usize = 256 * 1024;

impl Strategy for VolumeAttachment {
    const RETURN_DELETED_OBJECT: bool = true;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;
    const QUANTITIES_BY_SCHEMA: bool = true;

    standard_methods!(prepare_create, prepare_update);

    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        crate::meta::reset_for_status_update(&mut self.metadata, &old.metadata);
    }

    fn validate(&self) -> FieldErrors {
        let (mut errors, spec, at) = (ErrorList::new(), &self.spec, FieldPath::Root.child("spec"));
        errors.driver_name(&at.child("attacher"), &spec.attacher);
        errors.report_problems(
            &at.child("nodeName"),
            &spec.node_name,
            names::dns_subdomain(&spec.node_name),
        );
        let at = at.child("source");
        match (
            &spec.source.persistent_volume_name,
            &spec.source.inline_volume_spec,
        ) {
            (None, None) => errors.required(&at, ONE_SOURCE),
            (Some(_), Some(_)) => errors.forbidden(&at, ONE_SOURCE),
            (Some(name), None) => errors.required_name(
                &at.child("persistentVolumeName"),
                name,
                names::dns_subdomain,
            ),
            (None, Some(inline)) => {
                inline_volume(&mut errors, inline, &at.child("inlineVolumeSpec"))
            }
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        errors.immutable(&FieldPath::Root.child("spec"), &self.spec, &old.spec);
        errors.into_errors()
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("status"));
        let status = self.status.clone().unwrap_or_default();
        let metadata = status.attachment_metadata.iter().flatten();
        if metadata
            .map(|(key, value)| key.len() + value.len())
            .sum::<usize>()
            > METADATA_MAX
        {
            errors.too_long(&at.child("attachmentMetadata"), METADATA_MAX);
        }
        for (field, error) in [
            ("attachError", status.attach_error),
            ("detachError", status.detach_error),
        ] {
            let (error, at) = (error.unwrap_or_default(), at.child(field));
            errors.at_most_bytes(
                &at.child("message"),
                &error.message.unwrap_or_default(),
                1024,
            );
            errors.not_negative(&at.child("errorCode"), error.error_code.unwrap_or(0).into());
        }
        errors.into_errors()
    }
}

fn inline_volume(errors: &mut ErrorList, spec: &PersistentVolumeSpec, at: &FieldPath) {
    claim::access_modes(
        errors,
        spec.access_modes.as_deref(),
        "",
        &at.child("accessModes"),
    );
    volume::validate_source(errors, spec, at);
    if spec.csi.is_none() {
        errors.required(
            &at.child("csi"),
            "has to be specified in the context of inline volumes",
        );
    }
    for (field, set) in [
        ("claimRef", spec.claim_ref.is_some()),
        ("capacity", spec.capacity.is_some()),
        ("nodeAffinity", spec.node_affinity.is_some()),
        (
            "storageClassName",
            crate::validation::error_list::non_empty(&spec.storage_class_name).is_some(),
        ),
    ] {
        if set {
            errors.forbidden(
                &at.child(field),
                "may not be specified in the context of inline volumes",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has the type of write, a JSON merge patch of `base`, and a part
    // of the expected error, which is empty if the write is valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn an_attachment_has_exactly_one_source_which_is_immutable() {
        let base = json!({"metadata": {"name": "a"}, "spec": {"attacher": "d", "nodeName": "n", "source": {"persistentVolumeName": "v"}}});
        assert_errors("VolumeAttachment", &base, &[
            (Status, json!({"status": {"attached": true}}), ""),
            (Create, json!({"spec": {"source": {"persistentVolumeName": null}}}), "exactly one"),
            (Create, json!({"spec": {"source": {"persistentVolumeName": null, "inlineVolumeSpec": {}}}}), "csi: Required"),
            (Update, json!({"spec": {"nodeName": "m"}}), "immutable"),
            (Status, json!({"status": {"attachError": {"errorCode": -1}}}), "errorCode"),
        ]);
    }
}
