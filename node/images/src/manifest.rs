//! The documents of an image, as far as containers need them: index, manifest, configuration; OCI's and docker's.
//!
//! Formats: OCI image-spec (image-index.md, manifest.md, config.md), docker image manifest v2 schema 2.

use serde::{Deserialize, Deserializer, Serialize};

/// Longest manifest, index or configuration that is read.
pub(crate) const MAX_DOCUMENT: u64 = 8 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Descriptor {
    #[serde(default)]
    pub media_type: String,
    pub digest: String,
    pub size: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub annotations: Option<std::collections::BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Platform {
    pub architecture: String,
    pub os: String,
    #[serde(default)]
    pub variant: String,
}

/// A manifest or an index: which of the two its fields say.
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
    pub architecture: String,
    #[serde(default, deserialize_with = "or_default")]
    pub config: Defaults,
    pub rootfs: RootFs,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Defaults {
    #[serde(deserialize_with = "or_default")]
    pub env: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub entrypoint: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub cmd: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub user: String,
    #[serde(deserialize_with = "or_default")]
    pub working_dir: String,
    #[serde(deserialize_with = "or_default")]
    pub volumes: std::collections::BTreeMap<std::path::PathBuf, serde::de::IgnoredAny>,
    pub stop_signal: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct RootFs {
    #[serde(default, deserialize_with = "or_default")]
    pub diff_ids: Vec<String>,
}

/// One image of a docker archive's `manifest.json`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DockerImage {
    pub config: String,
    #[serde(default, deserialize_with = "or_default")]
    pub repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub layers: Vec<String>,
}

/// Docker writes `null` where it means nothing.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}

/// This machine's architecture in the words of images.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// How well a platform suits this machine, 0 being best; `None` if it cannot run here.
pub(crate) fn rank(of: &str, variant: &str) -> Option<u8> {
    match (architecture(), of, variant) {
        (own, _, "" | "v1" | "v8") if own == of => Some(0),
        // It may need instructions that this processor lacks.
        (own, ..) if own == of => Some(1),
        ("amd64", "386", _) | ("arm64", "arm", "" | "v7" | "v8") => Some(2),
        ("arm64", "arm", _) => Some(3),
        _ => None,
    }
}

impl Document {
    /// Of an index, the manifest for this machine.
    pub fn for_this_machine(&self) -> Option<&Descriptor> {
        let ranked = self.manifests.iter().filter_map(|one| {
            let platform = one
                .platform
                .as_ref()
                .filter(|platform| platform.os == "linux")?;
            Some((rank(&platform.architecture, &platform.variant)?, one))
        });
        ranked
            .min_by_key(|(rank, _)| *rank)
            .map(|(_, best)| best)
            .or_else(|| {
                self.manifests
                    .first()
                    .filter(|d| self.manifests.len() == 1 && d.platform.is_none())
            })
    }
}
