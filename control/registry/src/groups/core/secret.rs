//! Defaults and validation of Secrets. A Secret's type determines its required keys, and the
//! write-only `stringData` is merged into `data`. Like ConfigMaps, Secrets have a size limit and
//! can be marked immutable.
//!
//! Follows `ValidateSecret` of `pkg/apis/core/validation` and the conversion of `stringData`.

use caravel_api::FieldErrors;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;

use super::config_map::{DATA_MAX, IMMUTABLE_MESSAGE};
use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty};
use crate::validation::names;

const SERVICE_ACCOUNT_ANNOTATION: &str = "kubernetes.io/service-account.name";

impl Strategy for Secret {
    const SELECTABLE_FIELDS: &'static [&'static str] = &["type"];

    fn normalise(&mut self) {
        if let Some(plain) = self.string_data.take() {
            let data = self.data.get_or_insert_default();
            data.extend(
                plain
                    .into_iter()
                    .map(|(key, value)| (key, ByteString(value.into_bytes()))),
            );
        }
    }

    fn apply_defaults(&mut self) {
        default_if_empty(&mut self.type_, "Opaque");
    }

    fn prepare_update(&mut self, old: &Self) {
        if self.type_.as_deref().unwrap_or_default().is_empty() {
            self.type_.clone_from(&old.type_);
        }
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let at = FieldPath::Root.child("data");
        let mut size = 0;
        for (key, value) in self.data.iter().flatten() {
            errors.report_problems(&at.key(key), key, names::config_key(key));
            size += value.0.len();
        }
        if size > DATA_MAX {
            errors.too_long(&at, DATA_MAX);
        }
        let value = |key: &str| {
            self.data
                .as_ref()
                .and_then(|data| data.get(key))
                .map(|value| value.0.as_slice())
        };
        let mut required = |key: &str, is_set: bool| {
            if !is_set {
                errors.required(&at.key(key), "");
            }
        };
        match self.type_.as_deref().unwrap_or_default() {
            "kubernetes.io/service-account-token" => {
                let name = self
                    .metadata
                    .annotations
                    .as_ref()
                    .and_then(|set| set.get(SERVICE_ACCOUNT_ANNOTATION));
                if name.is_none_or(String::is_empty) {
                    errors.required(
                        &FieldPath::Root
                            .child("metadata")
                            .child("annotations")
                            .key(SERVICE_ACCOUNT_ANNOTATION),
                        "",
                    );
                }
            }
            "kubernetes.io/dockercfg" => {
                validate_docker_config(&mut errors, value(".dockercfg"), &at.key(".dockercfg"))
            }
            "kubernetes.io/dockerconfigjson" => validate_docker_config(
                &mut errors,
                value(".dockerconfigjson"),
                &at.key(".dockerconfigjson"),
            ),
            "kubernetes.io/basic-auth" => {
                let either = value("username").is_some() || value("password").is_some();
                required("username", either);
                required("password", either);
            }
            "kubernetes.io/ssh-auth" => required(
                "ssh-privatekey",
                value("ssh-privatekey").is_some_and(|key| !key.is_empty()),
            ),
            "kubernetes.io/tls" => {
                required("tls.crt", value("tls.crt").is_some());
                required("tls.key", value("tls.key").is_some());
            }
            _ => {}
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut error_list = ErrorList::new();
        error_list.immutable(&FieldPath::Root.child("type"), &self.type_, &old.type_);
        if old.immutable == Some(true) {
            for (name, changed) in [
                ("immutable", self.immutable != Some(true)),
                ("data", self.data != old.data),
            ] {
                if changed {
                    error_list.forbidden(&FieldPath::Root.child(name), IMMUTABLE_MESSAGE);
                }
            }
        }
        let mut errors = error_list.into_errors();
        errors.extend(self.validate());
        errors
    }

    fn field(&self, path: &str) -> Option<String> {
        (path == "type").then(|| self.type_.clone().unwrap_or_default())
    }
}

fn validate_docker_config(errors: &mut ErrorList, value: Option<&[u8]>, at: &FieldPath) {
    match value.map(serde_json::from_slice::<serde_json::Map<String, serde_json::Value>>) {
        None => errors.required(at, ""),
        Some(Err(cause)) => errors.invalid(at, "<secret contents redacted>", cause.to_string()),
        Some(Ok(_)) => {}
    }
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use crate::{Resource, Typed};
    use serde_json::json;

    #[test]
    fn secrets_are_validated_by_type_and_string_data_is_merged() {
        let secrets = Typed::<Secret>::NEW;
        for (given, want) in [
            (json!({"data": {"a": "YQ=="}}), "[]"),
            (json!({"data": {"a b": "YQ=="}}), "data[a b]: Invalid value"),
            (
                json!({"type": "kubernetes.io/tls", "data": {"tls.crt": "YQ=="}}),
                "data[tls.key]: Required value",
            ),
            (
                json!({"type": "kubernetes.io/ssh-auth"}),
                "data[ssh-privatekey]: Required value",
            ),
            (
                json!({"type": "kubernetes.io/basic-auth"}),
                "[data[username]: Required value, data[password]: Required value]",
            ),
            (
                json!({"type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": "x"}}),
                "data[.dockerconfigjson]: Invalid value: \"<secret contents redacted>\"",
            ),
            (
                json!({"type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": "{}"}}),
                "[]",
            ),
            (
                json!({"type": "kubernetes.io/service-account-token"}),
                "metadata.annotations[kubernetes.io/service-account.name]: Required value",
            ),
        ] {
            let mut object = secrets.from_value(given.clone()).unwrap();
            object.meta_mut().name = Some("s".to_owned());
            object.meta_mut().namespace = Some("n".to_owned());
            secrets.apply_defaults(&mut *object);
            let message = secrets.validate(&*object).message();
            assert!(message.contains(want), "{given}: {message}");
        }
        let plain = secrets
            .from_value(json!({"data": {"a": "YQ==", "b": "Yg=="}, "stringData": {"a": "c"}}))
            .unwrap();
        assert_eq!(plain.to_value()["data"], json!({"a": "Yw==", "b": "Yg=="}));
        assert_eq!(plain.to_value().get("stringData"), None);
    }
}
