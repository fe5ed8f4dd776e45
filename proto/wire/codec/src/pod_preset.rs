//! PodPreset of `settings.k8s.io/v1alpha1`. Kubernetes dropped it in 1.20, so `k8s-openapi` has no
//! type for it.

use k8s_openapi::api::core::v1::{EnvFromSource, EnvVar, Volume, VolumeMount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::{Metadata, NamespaceResourceScope, Resource};
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PodPreset {
    api_version: Version,
    kind: KindName,
    pub metadata: ObjectMeta,
    pub spec: PodPresetSpec,
}

/// The settings that are added to new pods that match `selector`. Do not reorder the fields.
/// Earlier releases accepted a spec that is written as a JSON array of its fields in this order,
/// and that must keep working.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PodPresetSpec {
    pub selector: LabelSelector,
    pub env: Vec<EnvVar>,
    pub env_from: Vec<EnvFromSource>,
    pub volumes: Vec<Volume>,
    pub volume_mounts: Vec<VolumeMount>,
}

/// Writes the keys in sorted order, as the types of `k8s-openapi` do. The code that computes
/// `managedFields` relies on that order.
impl Serialize for PodPresetSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_struct("PodPresetSpec", 5)?;
        if !self.env.is_empty() {
            fields.serialize_field("env", &self.env)?;
        }
        if !self.env_from.is_empty() {
            fields.serialize_field("envFrom", &self.env_from)?;
        }
        fields.serialize_field("selector", &self.selector)?;
        if !self.volume_mounts.is_empty() {
            fields.serialize_field("volumeMounts", &self.volume_mounts)?;
        }
        if !self.volumes.is_empty() {
            fields.serialize_field("volumes", &self.volumes)?;
        }
        fields.end()
    }
}

/// The only valid `apiVersion`. Any other fails to decode.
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
    fn fields_may_be_given_as_a_json_array() {
        let decode = |json: &str| crate::from_slice::<PodPreset>(json.as_bytes()).ok();
        let named = decode(r#"{"spec":{"env":[{"name":"A"}]}}"#).unwrap();
        for json in [
            r#"{"spec":[{},[{"name":"A"}]],"metadata":{}}"#,
            r#"{"spec":[{},[{"name":"A"}],[],[],[]]}"#,
            r#"["settings.k8s.io/v1alpha1","PodPreset",{},[{},[{"name":"A"}]]]"#,
        ] {
            assert_eq!(decode(json).as_ref(), Some(&named), "{json}");
        }
        // A spec has only five fields.
        assert_eq!(decode(r#"{"spec":[{},[],[],[],[],[]]}"#), None);
        // The types of `k8s-openapi` do not accept the array form.
        assert_eq!(decode(r#"{"metadata":[]}"#), None);
    }
}
