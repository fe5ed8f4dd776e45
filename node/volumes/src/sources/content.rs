//! Computes the files of a configMap, secret, downwardAPI or projected volume, without I/O.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    ClusterTrustBundleProjection, DownwardAPIVolumeFile, KeyToPath, Pod, ProjectedVolumeSource,
    Volume, VolumeProjection,
};

use crate::error::Cause;
use crate::needs::{FetchedObjects, Source, token_request};
use crate::sources::downward::{self, DownwardError, Facts};

mod trust_bundle;

/// One file of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    pub content: Vec<u8>,
    /// The permission bits.
    pub mode: u32,
    /// The owner's UID. `None` means root.
    pub user: Option<u32>,
}

/// Files by their path inside the volume.
pub type Files = BTreeMap<String, File>;

/// The limit on the total size of a volume's files, in bytes. A limit is needed because one key can
/// be projected to many paths, and the memory is charged to the node's daemon and not to the pod.
pub(crate) const MAX_BYTES: u64 = 128 << 20;
const PAGE: u64 = 4096;

/// Counts the bytes of a volume's files while they are built, in whole pages.
#[derive(Default)]
struct Size(u64);

impl Size {
    fn add(&mut self, file: &File) -> Result<(), Cause> {
        self.0 += (file.content.len() as u64).max(1).next_multiple_of(PAGE);
        if self.0 > MAX_BYTES {
            return Err(Cause::TooLarge);
        }
        Ok(())
    }
}

fn collect_within_limit(
    files: impl Iterator<Item = Result<(String, File), Cause>>,
) -> Result<Files, Cause> {
    let mut size = Size::default();
    let mut collected = Files::new();
    for entry in files {
        let (path, file) = entry?;
        size.add(&file)?;
        collected.insert(path, file);
    }
    Ok(collected)
}

/// Returns the volume's files, or `None` for a volume of another type.
///
/// `objects` has the ConfigMaps, Secrets and tokens that were fetched for the pod. `facts` has the
/// downward API values that come from the node, such as IPs.
pub fn files(
    volume: &Volume,
    pod: &Pod,
    objects: &FetchedObjects,
    facts: &Facts,
) -> Option<Result<Files, Cause>> {
    if let Some(source) = &volume.config_map {
        let defaults = ModeAndOwner::DEFAULT.with(source.default_mode, source.default_user);
        return Some(config_map(
            &source.name,
            source.items.as_deref(),
            source.optional,
            defaults,
            objects,
        ));
    }
    if let Some(source) = &volume.secret {
        let name = source.secret_name.as_deref().unwrap_or_default();
        let defaults = ModeAndOwner::DEFAULT.with(source.default_mode, source.default_user);
        return Some(secret(
            name,
            source.items.as_deref(),
            source.optional,
            defaults,
            objects,
        ));
    }
    if let Some(source) = &volume.downward_api {
        return Some(downward_api(
            source.items.as_deref(),
            ModeAndOwner::DEFAULT.with(source.default_mode, source.default_user),
            pod,
            facts,
        ));
    }
    let source = volume.projected.as_ref()?;
    Some(projected(source, pod, objects, facts))
}

/// Merges the files of all sources of a projected volume.
fn projected(
    volume: &ProjectedVolumeSource,
    pod: &Pod,
    objects: &FetchedObjects,
    facts: &Facts,
) -> Result<Files, Cause> {
    let defaults = ModeAndOwner::DEFAULT.with(volume.default_mode, volume.default_user);
    let mut merged = Files::new();
    let mut size = Size::default();
    for projection in volume.sources.iter().flatten() {
        let part = projection_files(projection, defaults, pod, objects, facts)?;
        for file in part.values() {
            size.add(file)?;
        }
        merged.extend(part);
    }
    Ok(merged)
}

/// Returns the files of one source of a projected volume.
fn projection_files(
    projection: &VolumeProjection,
    defaults: ModeAndOwner,
    pod: &Pod,
    objects: &FetchedObjects,
    facts: &Facts,
) -> Result<Files, Cause> {
    if let Some(source) = &projection.config_map {
        let items = source.items.as_deref();
        config_map(&source.name, items, source.optional, defaults, objects)
    } else if let Some(source) = &projection.secret {
        let items = source.items.as_deref();
        secret(&source.name, items, source.optional, defaults, objects)
    } else if let Some(source) = &projection.downward_api {
        downward_api(source.items.as_deref(), defaults, pod, facts)
    } else if let Some(source) = &projection.service_account_token {
        token(source, defaults, pod, objects)
    } else if let Some(source) = &projection.cluster_trust_bundle {
        cluster_trust_bundle(source, defaults, objects)
    } else if projection.pod_certificate.is_some() {
        Err(Cause::Unsupported("podCertificate projection".into()))
    } else {
        Ok(Files::new())
    }
}

fn cluster_trust_bundle(
    source: &ClusterTrustBundleProjection,
    defaults: ModeAndOwner,
    objects: &FetchedObjects,
) -> Result<Files, Cause> {
    objects.check_fetched(&Source::TrustBundles)?;
    let pem = trust_bundle::certificates(source, &objects.trust_bundles).map_err(Cause::Field)?;
    let ModeAndOwner { mode, user } = defaults.with(None, source.user);
    let file = File {
        content: pem.into_bytes(),
        mode,
        user,
    };
    Ok(Files::from([(relative_path(&source.path)?, file)]))
}

/// The permissions and the owner of a file.
#[derive(Clone, Copy)]
struct ModeAndOwner {
    mode: u32,
    user: Option<u32>,
}

impl ModeAndOwner {
    const DEFAULT: Self = Self {
        mode: 0o644,
        user: None,
    };

    /// Overrides the mode and the owner where a volume or an item sets them.
    fn with(self, mode: Option<i32>, user: Option<i64>) -> Self {
        Self {
            mode: mode
                .and_then(|mode| u32::try_from(mode).ok())
                .unwrap_or(self.mode)
                & 0o777,
            user: user.and_then(|user| u32::try_from(user).ok()).or(self.user),
        }
    }
}

fn config_map(
    name: &str,
    items: Option<&[KeyToPath]>,
    optional: Option<bool>,
    defaults: ModeAndOwner,
    objects: &FetchedObjects,
) -> Result<Files, Cause> {
    let optional = optional == Some(true);
    objects.check_fetched(&Source::ConfigMap(name.to_owned()))?;
    let Some(map) = objects.config_maps.get(name) else {
        return absent("configmap", name, optional);
    };
    let mut data: BTreeMap<&str, &[u8]> = BTreeMap::new();
    data.extend(
        map.data
            .iter()
            .flatten()
            .map(|(k, v)| (k.as_str(), v.as_bytes())),
    );
    data.extend(
        map.binary_data
            .iter()
            .flatten()
            .map(|(k, v)| (k.as_str(), v.0.as_slice())),
    );
    select_items(&data, items, optional, defaults, Cause::NoConfigKey)
}

fn secret(
    name: &str,
    items: Option<&[KeyToPath]>,
    optional: Option<bool>,
    defaults: ModeAndOwner,
    objects: &FetchedObjects,
) -> Result<Files, Cause> {
    let optional = optional == Some(true);
    objects.check_fetched(&Source::Secret(name.to_owned()))?;
    let Some(secret) = objects.secrets.get(name) else {
        return absent("secret", name, optional);
    };
    let data = secret
        .data
        .iter()
        .flatten()
        .map(|(k, v)| (k.as_str(), v.0.as_slice()))
        .collect();
    select_items(&data, items, optional, defaults, Cause::NoSecretKey)
}

fn absent(kind: &'static str, name: &str, optional: bool) -> Result<Files, Cause> {
    match optional {
        true => Ok(Files::new()),
        false => Err(Cause::NotFound {
            kind,
            name: name.to_owned(),
        }),
    }
}

/// Returns a file for each of `items`, or for each key of `data` if there are no items.
fn select_items(
    data: &BTreeMap<&str, &[u8]>,
    items: Option<&[KeyToPath]>,
    optional: bool,
    defaults: ModeAndOwner,
    missing: fn(String) -> Cause,
) -> Result<Files, Cause> {
    let file = |content: &[u8], ModeAndOwner { mode, user }| File {
        content: content.to_vec(),
        mode,
        user,
    };
    match items {
        None | Some([]) => collect_within_limit(
            data.iter()
                .map(|(key, content)| Ok(((*key).to_owned(), file(content, defaults)))),
        ),
        Some(items) => {
            collect_within_limit(items.iter().filter_map(
                |item| match data.get(item.key.as_str()) {
                    Some(content) => {
                        let settings = defaults.with(item.mode, item.user);
                        Some(relative_path(&item.path).map(|path| (path, file(content, settings))))
                    }
                    None if optional => None,
                    None => Some(Err(missing(item.key.clone()))),
                },
            ))
        }
    }
}

fn downward_api(
    items: Option<&[DownwardAPIVolumeFile]>,
    defaults: ModeAndOwner,
    pod: &Pod,
    facts: &Facts,
) -> Result<Files, Cause> {
    collect_within_limit(items.into_iter().flatten().map(|item| {
        let value = match (&item.field_ref, &item.resource_field_ref) {
            (Some(field), _) => downward::field(pod, &field.field_path, facts),
            (None, Some(resource)) => downward::resource(pod, None, resource, facts),
            (None, None) => Err(DownwardError::NoReference),
        };
        let ModeAndOwner { mode, user } = defaults.with(item.mode, item.user);
        Ok((
            relative_path(&item.path)?,
            File {
                content: value?.into_bytes(),
                mode,
                user,
            },
        ))
    }))
}

fn token(
    source: &k8s_openapi::api::core::v1::ServiceAccountTokenProjection,
    defaults: ModeAndOwner,
    pod: &Pod,
    objects: &FetchedObjects,
) -> Result<Files, Cause> {
    let token = match objects.tokens.get(&token_request(source)) {
        Some(Ok(token)) => token.clone(),
        Some(Err(why)) => return Err(Cause::Token(why.to_string())),
        None => return Err(Cause::Token("it was not requested".to_owned())),
    };
    let ModeAndOwner { mode, user } = defaults.with(None, source.user);
    let user = user.or_else(|| common_user(pod));
    Ok(Files::from([(
        relative_path(&source.path)?,
        File {
            content: token.into_bytes(),
            // With an `fsGroup`, the group's read permission is added when the file is written.
            mode: if user.is_some() || fs_group(pod).is_some() {
                0o600
            } else {
                mode
            },
            user,
        },
    )]))
}

pub(crate) fn fs_group(pod: &Pod) -> Option<u32> {
    let group = pod.spec.as_ref()?.security_context.as_ref()?.fs_group?;
    u32::try_from(group).ok()
}

/// The `runAsUser` of all containers, if it is the same for all of them, like upstream's
/// `FsUserFrom`.
fn common_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let pod_user = spec
        .security_context
        .as_ref()
        .and_then(|context| context.run_as_user);
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let ephemeral = spec.ephemeral_containers.iter().flatten();
    let contexts = (containers.map(|container| &container.security_context))
        .chain(ephemeral.map(|container| &container.security_context));
    let mut users = contexts.map(|context| {
        context
            .as_ref()
            .and_then(|context| context.run_as_user)
            .or(pod_user)
    });
    let first = users.next().flatten()?;
    if users.any(|user| user != Some(first)) {
        return None;
    }
    u32::try_from(first).ok()
}

/// Normalizes a relative path, and rejects one that could escape the volume.
pub(crate) fn relative_path(path: &str) -> Result<String, Cause> {
    let parts: Vec<&str> = path
        .split('/')
        .filter(|p| !p.is_empty() && *p != ".")
        .collect();
    match path.starts_with('/') || parts.is_empty() || parts.contains(&"..") {
        true => Err(Cause::BadPath(path.to_owned())),
        false => Ok(parts.join("/")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;

    /// Returns the volume's files as `PATH=CONTENT:MODE`, or the error message.
    fn show(volume: Value) -> String {
        let mut objects = FetchedObjects::default();
        let map = json!({"data": {"a": "1", "b": "2"}, "binaryData": {"c": "AAE="}});
        objects
            .config_maps
            .insert("cm".into(), Arc::new(serde_json::from_value(map).unwrap()));
        objects.secrets.insert(
            "s".into(),
            Arc::new(serde_json::from_value(json!({"data": {"k": "djE="}})).unwrap()),
        );
        let pod = serde_json::from_value(json!({"metadata": {"name": "p"}})).unwrap();
        let volume: Volume = serde_json::from_value(volume).unwrap();
        objects.tokens.insert(
            crate::TokenRequest {
                audience: String::new(),
                expiration_seconds: 3607,
            },
            Ok("t".into()),
        );
        match files(&volume, &pod, &objects, &Facts::default()) {
            None => "not made of files".into(),
            Some(Err(cause)) => cause.to_string(),
            Some(Ok(files)) => files
                .iter()
                .map(|(path, f)| {
                    format!(
                        "{path}={}:{:o}",
                        String::from_utf8_lossy(&f.content).escape_default(),
                        f.mode
                    )
                })
                .collect::<Vec<_>>()
                .join(" "),
        }
    }

    #[test]
    fn volumes_become_files() {
        for (volume, expected) in [
            (
                json!({"configMap": {"name": "cm", "defaultMode": 420}}),
                "a=1:644 b=2:644 c=\\u{0}\\u{1}:644",
            ),
            (
                json!({"configMap": {"name": "cm", "items": [{"key": "a", "path": "x/y", "mode": 256}]}}),
                "x/y=1:400",
            ),
            (
                json!({"configMap": {"name": "cm", "items": [{"key": "none", "path": "x"}]}}),
                "configmap references non-existent config key: none",
            ),
            (
                json!({"configMap": {"name": "none"}}),
                "configmap \"none\" not found",
            ),
            (json!({"configMap": {"name": "none", "optional": true}}), ""),
            (
                json!({"configMap": {"name": "cm", "items": [{"key": "a", "path": "../x"}]}}),
                "invalid path \"../x\": must be relative and must not contain '..'",
            ),
            (json!({"secret": {"secretName": "s"}}), "k=v1:644"),
            (
                json!({"secret": {"secretName": "none"}}),
                "secret \"none\" not found",
            ),
            (
                json!({"downwardAPI": {"items": [{"path": "n", "fieldRef": {"fieldPath": "metadata.name"}}]}}),
                "n=p:644",
            ),
            (
                json!({"projected": {"sources": [{"secret": {"name": "s"}}, {"configMap": {"name": "cm", "items": [{"key": "a", "path": "ca"}]}},
                    {"serviceAccountToken": {"path": "token", "expirationSeconds": 3607}}]}}),
                "ca=1:644 k=v1:644 token=t:644",
            ),
            (json!({"projected": {"sources": [{}]}}), ""),
            (json!({"emptyDir": {}}), "not made of files"),
        ] {
            let mut named = volume.clone();
            named["name"] = json!("v");
            assert_eq!(show(named), expected, "{volume}");
        }
    }

    #[test]
    fn a_token_has_mode_0600_if_the_pod_has_one_user_or_an_fs_group() {
        let source = k8s_openapi::api::core::v1::ServiceAccountTokenProjection {
            path: "t".into(),
            ..Default::default()
        };
        let mut objects = FetchedObjects::default();
        objects
            .tokens
            .insert(token_request(&source), Ok("x".into()));
        // `expected` is the mode and the owner of the token's file.
        for (pod_context, second_container_user, expected) in [
            (json!({}), None, (0o644, None)),
            (json!({"runAsUser": 7}), None, (0o600, Some(7))),
            (json!({"runAsUser": 7}), Some(8), (0o644, None)),
            (json!({}), Some(8), (0o644, None)),
            (json!({"fsGroup": 9}), None, (0o600, None)),
        ] {
            let containers = json!([{"name": "a"}, {"name": "b", "securityContext": {"runAsUser": second_container_user}}]);
            let pod = json!({"spec": {"securityContext": pod_context, "containers": containers}});
            let files = token(
                &source,
                ModeAndOwner::DEFAULT,
                &serde_json::from_value(pod).unwrap(),
                &objects,
            )
            .unwrap();
            assert_eq!((files["t"].mode, files["t"].user), expected);
        }
    }

    #[test]
    fn a_volumes_files_are_bounded() {
        let source = |count: u64| {
            let items = (0..count).map(|index| json!({"key": "a", "path": index.to_string()}));
            json!({"configMap": {"name": "cm", "items": Vec::from_iter(items)}})
        };
        let max_files = MAX_BYTES / PAGE;
        let projected = json!({"projected": {"sources": [source(max_files), source(1)]}});
        assert!(show(source(max_files)).starts_with("0=1:644"));
        for volume in [source(max_files + 1), projected] {
            assert_eq!(show(volume), Cause::TooLarge.to_string());
        }
    }
}
