//! ServiceAccount admission: assigns a ServiceAccount to each new pod, and mounts its token unless
//! `automountServiceAccountToken` is false. Upstream: plugin/pkg/admission/serviceaccount.
//!
//! In each function, `write` is the request that is being admitted. `write.snapshot` is its view of
//! the datastore, and `write.created` returns the object if the request creates one of that kind.

use super::legacy_token;
use crate::admission::{Admission, New, Old, Operation};
use caravel_api::{ApiError, Kind, generate};
use caravel_registry::Object;
use caravel_store::{Change, Expect};
use k8s_openapi::api::core::v1::{
    ConfigMapProjection, Container, DownwardAPIProjection, DownwardAPIVolumeFile, KeyToPath,
    ObjectFieldSelector, Pod, PodSpec, ProjectedVolumeSource, ServiceAccount,
    ServiceAccountTokenProjection, Volume, VolumeMount, VolumeProjection,
};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

const TOKEN_MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The token's lifetime in seconds. Upstream adds 7 seconds to the hour, to distinguish these
/// tokens from those that users request.
const TOKEN_EXPIRY_SECONDS: i64 = 3607;
const FILE_MODE: i32 = 0o644;
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
const DEFAULT_ACCOUNT: &str = "default";

/// How long a pod waits for its namespace's default account. Upstream polls about ten times.
const DEFAULT_ACCOUNT_WAIT: Duration = Duration::from_secs(2);

/// Waits for the account `default`. A pod may be created right after its namespace, before the
/// controller has created that account.
pub(crate) async fn await_default(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
) -> Result<(), ApiError> {
    let Some(spec) = write
        .created::<Pod>(object)
        .and_then(|pod| pod.spec.as_ref())
    else {
        return Ok(());
    };
    let key = ServiceAccount::resource_type().key(&write.target.namespace, DEFAULT_ACCOUNT);
    let uses_default = matches!(
        spec.service_account_name.as_deref(),
        None | Some("" | DEFAULT_ACCOUNT)
    );
    if !uses_default || write.snapshot.entry(&key).is_some() {
        return Ok(());
    }
    let (deadline, mut revisions) = (
        Instant::now() + DEFAULT_ACCOUNT_WAIT,
        write.inputs.store.revisions(),
    );
    loop {
        revisions.borrow_and_update();
        write.snapshot = write.inputs.store.snapshot();
        if write.snapshot.entry(&key).is_some() {
            return Ok(());
        }
        let has_changed = matches!(timeout_at(deadline, revisions.changed()).await, Ok(Ok(())));
        if !has_changed {
            // `admit` refuses the pod if the account is still missing.
            return Ok(());
        }
    }
}

/// Adds the precondition that the pod's account is unchanged when the pod is stored.
pub(crate) fn require_unchanged_account(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    if let Some(name) = write
        .created::<Pod>(object)
        .and_then(|pod| pod.spec.as_ref()?.service_account_name.as_ref())
    {
        let entry = account_entry(write, name)?;
        write.changes.push(Change::Check {
            key: entry.key.clone(),
            expect: Expect::At(entry.revision),
        });
    }
    Ok(())
}

fn account_entry(
    write: &Admission<'_>,
    name: &str,
) -> Result<std::sync::Arc<caravel_store::Entry>, ApiError> {
    let namespace = &write.target.namespace;
    write.snapshot.entry(&ServiceAccount::resource_type().key(namespace, name)).ok_or_else(|| write.forbidden(format!("error looking up service account {namespace}/{name}: serviceaccount {name:?} not found")))
}

pub(crate) fn admit(
    write: &mut Admission<'_>,
    object: &mut Option<&mut dyn Object>,
    _: Option<&dyn Object>,
) -> Result<(), ApiError> {
    if write.operation != Operation::Create || !write.is("", "pods") {
        return Ok(());
    }
    let Some(pod) = object
        .as_deref_mut()
        .and_then(|object| object.typed_mut::<Pod>())
    else {
        return Ok(());
    };
    let is_mirror = pod
        .metadata
        .annotations
        .as_ref()
        .is_some_and(|annotations| annotations.contains_key(MIRROR_ANNOTATION));
    let spec = pod.spec.get_or_insert_default();
    if is_mirror {
        return if spec
            .service_account_name
            .as_deref()
            .is_none_or(str::is_empty)
        {
            Ok(())
        } else {
            Err(write.forbidden("a mirror pod may not reference service accounts"))
        };
    }
    let name = match spec
        .service_account_name
        .as_deref()
        .filter(|name| !name.is_empty())
    {
        Some(name) => name.to_owned(),
        None => DEFAULT_ACCOUNT.to_owned(),
    };
    spec.service_account_name = Some(name.clone());
    spec.service_account = Some(name.clone());
    let account = account_entry(write, &name)?
        .decode::<ServiceAccount>()
        .map_err(ApiError::internal)?;
    if mounts_token(&account, spec) {
        // With `--legacy-token-secrets`, the token comes from a Secret volume instead of a
        // projected volume. Defaulting must then run again, for that volume's fields.
        let legacy = legacy_token::volume(write, &account);
        write.needs_defaults |= legacy.is_some();
        mount(spec, legacy);
    }
    if spec.image_pull_secrets.as_ref().is_none_or(Vec::is_empty) {
        spec.image_pull_secrets = account
            .image_pull_secrets
            .clone()
            .filter(|secrets| !secrets.is_empty());
    }
    Ok(())
}

fn mounts_token(account: &ServiceAccount, spec: &PodSpec) -> bool {
    spec.automount_service_account_token
        .or(account.automount_service_account_token)
        .unwrap_or(true)
}

fn has_token_mount(container: &Container) -> bool {
    container
        .volume_mounts
        .iter()
        .flatten()
        .any(|mount| mount.mount_path == TOKEN_MOUNT_PATH)
}

/// Mounts the token in each container that has no mount at its path, and adds the volume if needed.
/// `legacy` is a Secret volume to use instead of the projected volume.
fn mount(spec: &mut PodSpec, legacy: Option<Volume>) {
    let existing = spec
        .volumes
        .iter()
        .flatten()
        .find(|volume| volume.name.starts_with("kube-api-access-"));
    let (name, is_new_volume) = match existing {
        Some(volume) => (volume.name.clone(), false),
        None => (generate::name("kube-api-access-"), true),
    };
    let mut mounted = false;
    for container in
        caravel_pod::spec::containers_mut(spec).filter(|container| !has_token_mount(container))
    {
        container
            .volume_mounts
            .get_or_insert_default()
            .push(VolumeMount {
                name: name.clone(),
                mount_path: TOKEN_MOUNT_PATH.to_owned(),
                read_only: Some(true),
                ..VolumeMount::default()
            });
        mounted = true;
    }
    if mounted && is_new_volume {
        spec.volumes.get_or_insert_default().push(match legacy {
            Some(secret) => Volume { name, ..secret },
            None => volume(name),
        });
    }
}

/// The projected volume with the token, the CA certificate and the namespace. The node keeps its
/// files current.
fn volume(name: String) -> Volume {
    let token = VolumeProjection {
        service_account_token: Some(ServiceAccountTokenProjection {
            path: "token".to_owned(),
            expiration_seconds: Some(TOKEN_EXPIRY_SECONDS),
            ..ServiceAccountTokenProjection::default()
        }),
        ..VolumeProjection::default()
    };
    let ca = VolumeProjection {
        config_map: Some(ConfigMapProjection {
            name: "kube-root-ca.crt".to_owned(),
            items: Some(vec![KeyToPath {
                key: "ca.crt".to_owned(),
                path: "ca.crt".to_owned(),
                ..KeyToPath::default()
            }]),
            optional: None,
        }),
        ..VolumeProjection::default()
    };
    let namespace = VolumeProjection {
        downward_api: Some(DownwardAPIProjection {
            items: Some(vec![DownwardAPIVolumeFile {
                path: "namespace".to_owned(),
                field_ref: Some(ObjectFieldSelector {
                    api_version: Some("v1".to_owned()),
                    field_path: "metadata.namespace".to_owned(),
                }),
                ..DownwardAPIVolumeFile::default()
            }]),
        }),
        ..VolumeProjection::default()
    };
    Volume {
        name,
        projected: Some(ProjectedVolumeSource {
            default_mode: Some(FILE_MODE),
            sources: Some(vec![token, ca, namespace]),
            ..ProjectedVolumeSource::default()
        }),
        ..Volume::default()
    }
}
