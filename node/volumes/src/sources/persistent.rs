//! Sets up the PersistentVolume that a Pod's claim is bound to.
//!
//! Follows `getPVCExtractPV` of `pkg/kubelet/volumemanager` and the plugins for hostPath, local and
//! NFS volumes. Other in-tree sources are rejected with an error that names them. `FetchedObjects` holds
//! the claims and PersistentVolumes that the node has fetched for the pod.

use std::path::{Path, PathBuf};

use caravel_api::ObjectMetaExt;
use caravel_api::storage::claim_of;
use k8s_openapi::api::core::v1::{PersistentVolumeSpec, Pod, Volume};

use crate::deadline::Operation;
use crate::error::Cause;
use crate::mounts::mounter::Mounter;
use crate::needs::{Claimed, FetchedObjects};
use crate::remote::nfs;
use crate::sources::{host_path, local, raw_block};

/// Sets up the volume that is bound to the claim `name`, and returns its path on the node.
pub(crate) fn setup(
    pod_dir: &Path,
    pod: &Pod,
    volume: &Volume,
    name: &str,
    objects: &FetchedObjects,
    mounter: &dyn Mounter,
) -> Result<PathBuf, Cause> {
    let (spec, pv_name) = source(pod, volume, name, objects)?;
    if spec.volume_mode.as_deref() == Some("Block") {
        let unsupported = || Cause::Unsupported("Block (spec.volumeMode)".into());
        let path = spec.local.ok_or_else(unsupported)?.path;
        // A link may later name another device, so the containers get the device that is held.
        let device = std::fs::canonicalize(&path).map_err(|_| Cause::NoPath(path.clone()))?;
        return raw_block::hold(pod_dir, &volume.name, &device, mounter).map(|()| device);
    }
    if let Some(source) = &spec.host_path {
        return host_path::prepare(source);
    }
    let mount_point = |kind: &str| {
        pod_dir
            .join("volumes")
            .join(format!("kubernetes.io~{kind}"))
            .join(&pv_name)
    };
    if let Some(source) = spec.local.clone() {
        let target = mount_point("local-volume");
        let claim = volume.persistent_volume_claim.as_ref();
        let read_only = claim.is_some_and(|claim| claim.read_only == Some(true));
        let (pod, owned_target) = (pod.clone(), target.clone());
        let options = spec.mount_options.unwrap_or_default();
        let work = move |mounter: &dyn Mounter| {
            local::mount(&source, &options, (&pod, read_only), &owned_target, mounter)
        };
        mounter.with_deadline(Operation::MountLocal, &target, Box::new(work))?;
        return Ok(target);
    }
    if let Some(source) = &spec.nfs {
        let target = mount_point("nfs");
        let options = spec.mount_options.as_deref().unwrap_or_default();
        nfs::mount(source, options, &target, mounter)?;
        return Ok(target);
    }
    Err(Cause::Unsupported(kind_name(&spec).into()))
}

/// Whether the pod's `volume` is a claim whose PersistentVolume has the mode `Block`.
pub(crate) fn is_raw_block(pod: &Pod, volume: &Volume, objects: &FetchedObjects) -> bool {
    let claimed = claim_of(&pod.metadata, volume).and_then(|name| objects.claims.get(&name));
    let spec = claimed.and_then(|claimed| claimed.volume.as_ref()?.spec.as_ref());
    spec.is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"))
}

/// Returns the spec and the name of the PersistentVolume that the claim `name` is bound to.
///
/// # Errors
/// The claim is missing, unbound, being deleted or owned by another pod, or the Pod uses a block
/// volume as a directory or the reverse.
pub fn source(
    pod: &Pod,
    volume: &Volume,
    name: &str,
    objects: &FetchedObjects,
) -> Result<(PersistentVolumeSpec, String), Cause> {
    let namespace = pod.metadata.namespace();
    let claim = format!("{namespace}/{name}");
    let refused = |why: String| {
        Err(Cause::Claim {
            claim: claim.clone(),
            why,
        })
    };
    let Some(Claimed {
        claim: pvc,
        volume: pv,
    }) = objects.claims.get(name)
    else {
        return refused(format!(
            "failed to fetch PVC from API server: persistentvolumeclaims \"{name}\" not found"
        ));
    };
    let is_owner = || {
        let mut owners = pvc.metadata.owner_references.iter().flatten();
        owners.any(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref())
    };
    if volume.ephemeral.is_some() && !is_owner() {
        let pod = pod.metadata.name();
        return refused(format!(
            "PVC {claim} was not created for pod {namespace}/{pod} (pod is not owner)"
        ));
    }
    if pvc.metadata.deletion_timestamp.is_some() {
        return refused("PVC is being deleted".to_owned());
    }
    let phase = pvc
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    let (Some(pv), Some("Bound")) = (pv, phase) else {
        return refused("PVC is not bound".to_owned());
    };
    let spec = pv.spec.clone().unwrap_or_default();
    let bound_uid = spec.claim_ref.as_ref().and_then(|claim| claim.uid.as_ref());
    if bound_uid != pvc.metadata.uid.as_ref() {
        return refused("failed to fetch PV: the volume is bound to another claim".to_owned());
    }
    let mode = spec.volume_mode.as_deref().unwrap_or("Filesystem");
    let (as_device, as_directory) = uses(pod, &volume.name);
    let wrong_field = match mode {
        "Block" => as_directory.then_some("volumeMounts"),
        _ => as_device.then_some("volumeDevices"),
    };
    if let Some(field) = wrong_field {
        return refused(format!(
            "volume {} has volumeMode {mode}, but is specified in {field}",
            volume.name
        ));
    }
    Ok((spec, pv.metadata.name().to_owned()))
}

/// Whether any container lists the volume in `volumeDevices`, and whether any lists it in
/// `volumeMounts`.
fn uses(pod: &Pod, volume: &str) -> (bool, bool) {
    let containers = pod.spec.iter().flat_map(|spec| {
        spec.containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
    });
    let mut devices = containers
        .clone()
        .flat_map(|container| &container.volume_devices)
        .flatten();
    let mut mounts = containers
        .flat_map(|container| &container.volume_mounts)
        .flatten();
    (
        devices.any(|device| device.name == volume),
        mounts.any(|mount| mount.name == volume),
    )
}

/// Names the source of an unsupported volume, for the error message.
fn kind_name(spec: &PersistentVolumeSpec) -> &'static str {
    match spec {
        s if s.iscsi.is_some() => "iscsi",
        s if s.fc.is_some() => "fc",
        s if s.flex_volume.is_some() => "flexVolume",
        s if s.cephfs.is_some() => "cephfs",
        s if s.rbd.is_some() => "rbd",
        s if s.glusterfs.is_some() => "glusterfs",
        s if s.aws_elastic_block_store.is_some() => "awsElasticBlockStore",
        s if s.gce_persistent_disk.is_some() => "gcePersistentDisk",
        s if s.azure_disk.is_some() => "azureDisk",
        s if s.azure_file.is_some() => "azureFile",
        s if s.cinder.is_some() => "cinder",
        s if s.vsphere_volume.is_some() => "vsphereVolume",
        s if s.portworx_volume.is_some() => "portworxVolume",
        _ => "of a removed or unknown plug-in",
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::FakeMounter;

    fn objects(phase: &str, source: Value) -> FetchedObjects {
        let mut spec = json!({"claimRef": {"uid": "u"}});
        for (member, value) in source.as_object().unwrap() {
            spec[member] = value.clone();
        }
        let claimed = Claimed {
            claim: Arc::new(
                serde_json::from_value(
                    json!({"metadata": {"name": "c", "uid": "u"}, "status": {"phase": phase}}),
                )
                .unwrap(),
            ),
            volume: Some(Arc::new(
                serde_json::from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap(),
            )),
        };
        let mut objects = FetchedObjects::default();
        objects.claims.insert("c".into(), claimed);
        objects
    }

    #[test]
    fn a_claims_volume_is_set_up_or_rejected_with_a_reason() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        std::fs::create_dir(&data).unwrap();
        let pod: Pod = serde_json::from_value(
            json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": [],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}}),
        )
        .unwrap();
        let volume = &pod.spec.as_ref().unwrap().volumes.as_ref().unwrap()[0];
        let claim_error = "Unable to attach or mount volumes: unmounted volumes=[v], unattached volumes=[], failed to process volumes=[v] : error processing PVC n/c: ";
        // `want` is the end of the volume's path, or of the error message.
        for (objects, want) in [
            (
                objects("Bound", json!({"local": {"path": data}})),
                "volumes/kubernetes.io~local-volume/pv".to_owned(),
            ),
            (
                objects("Bound", json!({"hostPath": {"path": data}})),
                data.display().to_string(),
            ),
            (
                objects("Bound", json!({"local": {"path": "/none/such"}})),
                "MountVolume.SetUp failed for volume \"v\" : path \"/none/such\" does not exist"
                    .to_owned(),
            ),
            (
                objects("Bound", json!({"flexVolume": {"driver": "d"}})),
                "MountVolume.SetUp failed for volume \"v\" : volumes of kind flexVolume are not supported by this version of Caravel".to_owned(),
            ),
            (objects("Pending", json!({})), format!("{claim_error}PVC is not bound")),
            (
                FetchedObjects::default(),
                format!("{claim_error}failed to fetch PVC from API server: persistentvolumeclaims \"c\" not found"),
            ),
        ] {
            let mounter = FakeMounter::default();
            let got = setup(dir.path(), &pod, volume, "c", &objects, &mounter);
            let output = match got {
                Ok(path) => path.display().to_string(),
                Err(cause) => cause.of("v").to_string(),
            };
            assert!(output.ends_with(&want), "{output}");
        }
    }
}
