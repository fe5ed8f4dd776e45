//! An image's index, manifest and configuration in the OCI and Docker formats, reduced to the
//! fields that containers need.
//!
//! Formats: OCI image-spec (image-index.md, manifest.md, config.md), and Docker image manifest v2
//! schema 2. Parse these documents with `crate::formats::json`, which is as lenient as Go's JSON
//! decoder.

use serde::{Deserialize, Serialize};

/// The size limit for a manifest, an index or a configuration.
pub(crate) const MAX_DOCUMENT_BYTES: u64 = 8 << 20;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Descriptor {
    #[serde(default)]
    pub media_type: String,
    pub digest: String,
    #[serde(default)]
    pub size: u64,
    /// Where a layer that may not be redistributed can be downloaded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub annotations: Option<std::collections::BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Platform {
    pub architecture: String,
    pub os: String,
    pub variant: String,
}

/// A manifest (which has `config`) or an index (which has `manifests`).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Document {
    #[serde(default)]
    pub schema_version: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<Descriptor>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<Descriptor>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub manifests: Vec<Descriptor>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Config {
    #[serde(default)]
    pub config: Defaults,
    pub rootfs: RootFs,
}

/// The image's defaults for a container.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Defaults {
    pub env: Vec<String>,
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    pub user: String,
    pub working_dir: String,
    pub volumes: std::collections::BTreeMap<String, serde::de::IgnoredAny>,
    pub stop_signal: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct RootFs {
    #[serde(default)]
    pub diff_ids: Vec<String>,
}

/// One image of a docker archive's `manifest.json`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DockerImage {
    pub config: String,
    #[serde(default)]
    pub repo_tags: Vec<String>,
    #[serde(default)]
    pub layers: Vec<String>,
}

impl Document {
    /// Pairs each layer with its diff ID (the digest of its uncompressed tar), lowest first.
    /// Returns `None` if `config` has a different number of layers.
    pub fn layers<'a>(&'a self, config: &'a Config) -> Option<Vec<(&'a Descriptor, &'a str)>> {
        let diffs = &config.rootfs.diff_ids;
        let mut layers = Vec::from_iter(&self.layers);
        if layers.len() != diffs.len() {
            // A manifest may list blobs that are not file system layers, such as signatures.
            layers.retain(|blob| {
                blob.media_type.contains(".image.layer.") || blob.media_type.contains(".rootfs.")
            });
        }
        (layers.len() == diffs.len()).then(|| {
            layers
                .into_iter()
                .zip(diffs.iter().map(String::as_str))
                .collect()
        })
    }
}
