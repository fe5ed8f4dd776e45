//! CSIDrivers. Follows `pkg/apis/storage/validation` and `pkg/apis/storage/v1/defaults.go`.

use caravel_api::FieldErrors;
use k8s_openapi::api::storage::v1::{CSIDriver, TokenRequest};

use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty};

const DEFAULT_FS_GROUP_POLICY: &str = "ReadWriteOnceWithFSType";

impl Strategy for CSIDriver {
    const RETURN_DELETED_OBJECT: bool = true;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    fn apply_defaults(&mut self) {
        let spec = &mut self.spec;
        spec.attach_required.get_or_insert(true);
        for flag in [
            &mut spec.pod_info_on_mount,
            &mut spec.requires_republish,
            &mut spec.se_linux_mount,
            &mut spec.storage_capacity,
        ] {
            flag.get_or_insert(false);
        }
        default_if_empty(&mut spec.fs_group_policy, DEFAULT_FS_GROUP_POLICY);
        spec.volume_lifecycle_modes
            .get_or_insert_with(|| vec!["Persistent".to_owned()]);
    }

    standard_methods!(increments_generation);

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let spec = &self.spec;
        let at = FieldPath::Root.child("spec");
        errors.one_of(
            &at.child("fsGroupPolicy"),
            spec.fs_group_policy.as_deref(),
            &["File", "None", DEFAULT_FS_GROUP_POLICY],
        );
        for mode in spec.volume_lifecycle_modes.iter().flatten() {
            errors.one_of(
                &at.child("volumeLifecycleModes"),
                Some(mode),
                &["Persistent", "Ephemeral"],
            );
        }
        let tokens_at = at.child("tokenRequests");
        errors.no_duplicates(
            &tokens_at,
            spec.token_requests
                .iter()
                .flatten()
                .map(|token| &token.audience),
        );
        for (index, token) in spec.token_requests.iter().flatten().enumerate() {
            validate_expiration(&mut errors, token, &tokens_at.index(index));
        }
        if let Some(period) = spec.node_allocatable_update_period_seconds
            && period < 10
        {
            errors.invalid(
                &at.child("nodeAllocatableUpdatePeriodSeconds"),
                period,
                "must be greater than or equal to 10 seconds",
            );
        }
        if let Some(in_secrets) = spec.service_account_token_in_secrets
            && spec.token_requests.is_none()
        {
            errors.invalid(
                &at.child("serviceAccountTokenInSecrets"),
                in_secrets,
                "serviceAccountTokenInSecrets is set but no tokenRequests are specified",
            );
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
        errors.immutable(
            &at.child("attachRequired"),
            &self.spec.attach_required,
            &old.spec.attach_required,
        );
        errors.immutable(
            &at.child("volumeLifecycleModes"),
            &self.spec.volume_lifecycle_modes,
            &old.spec.volume_lifecycle_modes,
        );
        if errors.is_empty() {
            self.validate()
        } else {
            errors.into_errors()
        }
    }
}

fn validate_expiration(errors: &mut ErrorList, token: &TokenRequest, at: &FieldPath) {
    let (seconds, why) = match token.expiration_seconds {
        Some(seconds) if seconds < 600 => (seconds, "less than 10 minutes"),
        Some(seconds) if seconds > 1 << 32 => (seconds, "larger than 2^32 seconds"),
        _ => return,
    };
    errors.invalid(
        &at.child("expirationSeconds"),
        seconds,
        format!("may not specify a duration {why}"),
    );
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has three columns: the operation, a JSON merge patch of `base`,
    // and a part of the expected error. The last is empty if the write is valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn drivers_are_validated() {
        let base = json!({"metadata": {"name": "d.e.com"}, "spec": {}});
        assert_errors("CSIDriver", &base, &[
            (Update, json!({"spec": {"podInfoOnMount": true, "attachRequired": true, "volumeLifecycleModes": ["Persistent"]}}), ""),
            (Update, json!({"spec": {"attachRequired": false}}), "immutable"),
            (Create, json!({"spec": {"fsGroupPolicy": "x"}}), "Unsupported"),
            (Create, json!({"spec": {"tokenRequests": [{}, {}]}}), "Duplicate"),
            (Create, json!({"spec": {"tokenRequests": [{"expirationSeconds": 5}]}}), "less than 10 minutes"),
        ]);
    }
}
