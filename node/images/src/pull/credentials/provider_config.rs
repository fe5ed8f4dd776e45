//! Loads and validates the kubelet's `CredentialProviderConfig`, from one file or from a directory
//! of files.
//!
//! Follows `pkg/credentialprovider/plugin/config.go`.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use crate::pull::config_file::{self, ANY_STRING, ConfigError, Schema, Shape};

const GROUP: &str = "credentialprovider.kubelet.k8s.io";

#[derive(Default, Deserialize)]
#[serde(default)]
struct File {
    kind: String,
    providers: Vec<ProviderConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ProviderConfig {
    pub name: String,
    pub match_images: Vec<String>,
    pub default_cache_duration: String,
    pub api_version: String,
    pub args: Vec<String>,
    pub env: Vec<Variable>,
    pub token_attributes: Option<TokenAttributes>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Variable {
    pub name: String,
    pub value: String,
}

/// Makes the plugin receive a token of the pod's service account.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TokenAttributes {
    pub service_account_token_audience: String,
    pub(super) cache_type: String,
    pub require_service_account: Option<bool>,
    pub(super) required_service_account_annotation_keys: Vec<String>,
    pub(super) optional_service_account_annotation_keys: Vec<String>,
}

/// The fields that the file may have, with their types.
impl Schema for File {
    const SHAPE: Shape = Shape::Fields(&[
        (
            "apiVersion",
            Shape::String(|text| check_api_version(text, "kubelet.config.k8s.io")),
        ),
        ("kind", ANY_STRING),
        (
            "providers",
            Shape::List(&Shape::Fields(&[
                ("name", ANY_STRING),
                ("matchImages", Shape::List(&ANY_STRING)),
                (
                    "defaultCacheDuration",
                    Shape::String(|text| duration(text).map(drop)),
                ),
                (
                    "apiVersion",
                    Shape::String(|text| check_api_version(text, GROUP)),
                ),
                ("args", Shape::List(&ANY_STRING)),
                (
                    "env",
                    Shape::List(&Shape::Fields(&[
                        ("name", ANY_STRING),
                        ("value", ANY_STRING),
                    ])),
                ),
                (
                    "tokenAttributes",
                    Shape::Fields(&[
                        ("serviceAccountTokenAudience", ANY_STRING),
                        ("cacheType", ANY_STRING),
                        ("requireServiceAccount", Shape::Bool),
                        (
                            "requiredServiceAccountAnnotationKeys",
                            Shape::List(&ANY_STRING),
                        ),
                        (
                            "optionalServiceAccountAnnotationKeys",
                            Shape::List(&ANY_STRING),
                        ),
                    ]),
                ),
            ])),
        ),
    ]);
}

fn check_api_version(text: &str, group: &str) -> Result<(), String> {
    match text.strip_prefix(group) {
        Some("/v1" | "/v1beta1" | "/v1alpha1") => Ok(()),
        _ => Err(format!("{text:?} is not supported: use {group}/v1")),
    }
}

/// Parses a Go duration such as `12h0m0s`.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    caravel_api::duration::parse_setting(text)
        .ok_or_else(|| format!("{text:?} is not a duration such as 12h"))
}

pub(super) fn load(path: &Path, bin_dir: &Path) -> Result<Vec<ProviderConfig>, ConfigError> {
    let mut providers: Vec<ProviderConfig> = Vec::new();
    for path in files(path)? {
        let file: File = config_file::load(&path)?;
        let mut problems = Vec::new();
        if file.kind != "CredentialProviderConfig" {
            problems.push("kind: must be CredentialProviderConfig".to_owned());
        }
        for (position, provider) in file.providers.into_iter().enumerate() {
            let mut found = provider.problems(bin_dir);
            if providers.iter().any(|other| other.name == provider.name) {
                found.push(format!("name: {:?} is used twice", provider.name));
            }
            problems.extend(
                found
                    .iter()
                    .map(|problem| format!("providers[{position}].{problem}")),
            );
            providers.push(provider);
        }
        if !problems.is_empty() {
            return Err(ConfigError::Invalid { path, problems });
        }
    }
    if providers.is_empty() {
        return Err(ConfigError::Invalid {
            path: path.to_owned(),
            problems: vec!["providers: at least one is required".into()],
        });
    }
    Ok(providers)
}

fn files(path: &Path) -> Result<Vec<PathBuf>, ConfigError> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = std::fs::read_dir(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    let is_config = |file: &PathBuf| {
        file.is_file()
            && file.extension().is_some_and(|extension| {
                extension == "json" || extension == "yaml" || extension == "yml"
            })
    };
    let mut files: Vec<PathBuf> = entries
        .flatten()
        .map(|entry| entry.path())
        .filter(is_config)
        .collect();
    files.sort();
    Ok(files)
}

impl ProviderConfig {
    fn problems(&self, bin_dir: &Path) -> Vec<String> {
        let program = bin_dir.join(&self.name);
        let is_executable = program
            .metadata()
            .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
        let missing = format!("name: {} is not an executable file", program.display());
        // Each rule is a condition under which the configuration is invalid, and its message.
        let mut rules = vec![
            (
                self.name.contains(['/', ' ']),
                "name: may contain neither '/' nor spaces",
            ),
            (!is_executable, &missing),
            (self.api_version.is_empty(), "apiVersion: is required"),
            (
                self.match_images.is_empty(),
                "matchImages: at least one is required",
            ),
            (
                self.default_cache_duration.is_empty(),
                "defaultCacheDuration: is required",
            ),
        ];
        if let Some(token) = &self.token_attributes {
            let required = &token.required_service_account_annotation_keys;
            rules.extend([
                (self.api_version != format!("{GROUP}/v1"), "tokenAttributes: needs the apiVersion credentialprovider.kubelet.k8s.io/v1"),
                (token.service_account_token_audience.is_empty(), "tokenAttributes.serviceAccountTokenAudience: is required"),
                (!matches!(&*token.cache_type, "Token" | "ServiceAccount"), "tokenAttributes.cacheType: must be Token or ServiceAccount"),
                (token.require_service_account.is_none(), "tokenAttributes.requireServiceAccount: is required"),
                (token.require_service_account == Some(false) && !required.is_empty(), "tokenAttributes.requireServiceAccount: must be true if annotations are required"),
            ]);
        }
        rules
            .into_iter()
            .filter(|(is_broken, _)| *is_broken)
            .map(|(_, problem)| problem.to_owned())
            .collect()
    }
}
