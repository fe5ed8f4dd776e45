//! ServiceAccounts. Only their metadata is validated. Follows `pkg/registry/core/serviceaccount/strategy.go`.

use k8s_openapi::api::core::v1::{ObjectReference, ServiceAccount};

use crate::strategy::Strategy;

impl Strategy for ServiceAccount {
    const RETURN_DELETED_OBJECT: bool = true;

    /// Reduces each reference in `secrets` to its name. A Secret is always in the account's
    /// namespace, so the other fields mean nothing.
    fn prepare_create(&mut self) {
        self.secrets.take_if(|secrets| secrets.is_empty());
        for secret in self.secrets.iter_mut().flatten() {
            *secret = ObjectReference {
                name: secret.name.take(),
                ..ObjectReference::default()
            };
        }
    }

    fn prepare_update(&mut self, _: &Self) {
        self.prepare_create();
    }
}
