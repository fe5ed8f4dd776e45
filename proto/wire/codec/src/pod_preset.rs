//! PodPreset of `settings.k8s.io/v1alpha1`. Kubernetes dropped it in 1.20, so `k8s-openapi` has no type for it.

use k8s_openapi::api::core::v1::{EnvFromSource, EnvVar, Volume, VolumeMount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::{Metadata, NamespaceResourceScope, Resource};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PodPreset {
    api_version: Version,
    kind: KindName,
    pub metadata: ObjectMeta,
    pub spec: PodPresetSpec,
}

/// What is added to the new pods that `selector` chooses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PodPresetSpec {
    // The fields are sorted by their JSON names, as in every generated type, because field ownership relies on that.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<EnvVar>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env_from: Vec<EnvFromSource>,
    pub selector: LabelSelector,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volume_mounts: Vec<VolumeMount>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Volume>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Version {
    #[default]
    #[serde(rename = "settings.k8s.io/v1alpha1")]
    V1Alpha1,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum KindName {
    #[default]
    PodPreset,
}

impl Resource for PodPreset {
    const API_VERSION: &'static str = "settings.k8s.io/v1alpha1";
    const GROUP: &'static str = "settings.k8s.io";
    const KIND: &'static str = "PodPreset";
    const VERSION: &'static str = "v1alpha1";
    const URL_PATH_SEGMENT: &'static str = "podpresets";
    type Scope = NamespaceResourceScope;
}

impl Metadata for PodPreset {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    use super::PodPreset;

    #[test]
    fn fields_may_be_positional() {
        let decode = |json: &str| crate::from_slice::<PodPreset>(json.as_bytes()).ok();
        let named = decode(r#"{"spec":{"env":[{"name":"A"}]}}"#).unwrap();
        for json in [
            r#"{"spec":[{},[{"name":"A"}]],"metadata":{}}"#,
            r#"{"spec":[{},[{"name":"A"}],[],[],[]]}"#,
            r#"["settings.k8s.io/v1alpha1","PodPreset",{},[{},[{"name":"A"}]]]"#,
        ] {
            assert_eq!(decode(json).as_ref(), Some(&named), "{json}");
        }
        assert_eq!(decode(r#"{"spec":[{},[],[],[],[],[]]}"#), None);
        assert_eq!(decode(r#"{"metadata":[]}"#), None);
    }
}
