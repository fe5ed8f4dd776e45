//! Sets up a Pod's volumes so that its containers can mount them.
//!
//! The paths are the kubelet's, which CSI drivers and log collectors expect:
//! `<pod directory>/volumes/kubernetes.io~<kind>/<name>`.
//!
//! The caller passes in [`FetchedObjects`], the API objects that the volumes need, and [`Facts`], the
//! values that only the node knows, such as its allocatable memory.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use caravel_api::storage::claim_of;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod, Volume};

use crate::error::{Cause, VolumeError, io};
use crate::files::writer;
use crate::mounts::mounter::{FileSystem, Mounter};
use crate::needs::FetchedObjects;
use crate::remote::nfs;
use crate::sources::content::{Files, MAX_BYTES, files, fs_group};
use crate::sources::downward::Facts;
use crate::sources::host_path;
use crate::sources::{persistent, raw_block};

mod huge_pages;
mod memory;

/// An attempt stops after this many failed volumes, because each may have waited for a remote file
/// server.
const MAX_FAILURES: usize = 8;
/// The smallest size of the tmpfs of a secret or projected volume, even if the pod's memory limit
/// is lower. Each file takes at least a page, and twice that during an update.
const MIN_SECRET_BYTES: u64 = 16 << 20;

/// Sets up all of the Pod's volumes except image volumes, and returns their paths by name. It is
/// idempotent.
///
/// # Errors
/// Lists the volumes that could not be set up, after all other volumes have been set up. The caller
/// should retry later.
pub fn setup(
    pod_dir: &Path,
    pod: &Pod,
    objects: &FetchedObjects,
    facts: &Facts,
    mounter: &dyn Mounter,
) -> Result<BTreeMap<String, PathBuf>, Vec<VolumeError>> {
    let group = fs_group(pod);
    let mut paths = BTreeMap::new();
    let mut errors = Vec::new();
    for volume in volumes(pod).filter(|volume| volume.image.is_none()) {
        match setup_volume(pod_dir, volume, pod, objects, facts, group, mounter) {
            Ok(path) => {
                paths.insert(volume.name.clone(), path);
            }
            Err(cause) => errors.push(cause.of(&volume.name)),
        }
        if errors.len() == MAX_FAILURES {
            break;
        }
    }
    if errors.is_empty() {
        Ok(paths)
    } else {
        Err(errors)
    }
}

/// Updates each volume in use whose files come from API objects. A volume that fails keeps its
/// content, and its error is returned.
///
/// A volume that is not set up is skipped. After a reboot, a Secret's directory exists without its
/// tmpfs, and writing to it would put the Secret on disk.
pub fn refresh(
    pod_dir: &Path,
    pod: &Pod,
    objects: &FetchedObjects,
    facts: &Facts,
) -> Vec<VolumeError> {
    let mut errors = Vec::new();
    for volume in caravel_pod::volumes::used(pod) {
        let dir = volume_dir(pod_dir, volume);
        let Some(content) = files(volume, pod, objects, facts) else {
            continue;
        };
        if !writer::is_written(&dir) {
            continue;
        }
        if let Err(cause) = content.and_then(|content| write(&dir, &content, fs_group(pod))) {
            errors.push(cause.of(&volume.name));
        }
    }
    errors
}

fn volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    pod.spec.iter().flat_map(|s| s.volumes.iter().flatten())
}

fn volume_dir(pod_dir: &Path, volume: &Volume) -> PathBuf {
    let kind = match volume {
        v if v.config_map.is_some() => "configmap",
        v if v.secret.is_some() => "secret",
        v if v.downward_api.is_some() => "downward-api",
        v if v.projected.is_some() => "projected",
        v if v.nfs.is_some() => "nfs",
        _ => "empty-dir",
    };
    pod_dir
        .join("volumes")
        .join(format!("kubernetes.io~{kind}"))
        .join(&volume.name)
}

/// Sets up one volume according to its type, and returns its path. `group` is the pod's `fsGroup`.
fn setup_volume(
    pod_dir: &Path,
    volume: &Volume,
    pod: &Pod,
    objects: &FetchedObjects,
    facts: &Facts,
    group: Option<u32>,
    mounter: &dyn Mounter,
) -> Result<PathBuf, Cause> {
    // A CSI driver has already published this volume.
    if let Some(path) = objects.published.get(&volume.name) {
        if persistent::is_raw_block(pod, volume, objects) {
            raw_block::hold(pod_dir, &volume.name, path, mounter)?;
        }
        return Ok(path.clone());
    }
    if let Some(source) = &volume.host_path {
        return host_path::prepare(source);
    }
    if let Some(claim) = claim_of(&pod.metadata, volume) {
        return persistent::setup(pod_dir, pod, volume, &claim, objects, mounter);
    }
    let dir = volume_dir(pod_dir, volume);
    if let Some(source) = &volume.nfs {
        return nfs::mount(source, &[], &dir, mounter).map(|()| dir);
    }
    if let Some(source) = &volume.empty_dir {
        return empty_dir(&dir, source, pod, facts, mounter).map(|()| dir);
    }
    // The remaining supported types are configMap, secret, downwardAPI and projected.
    let Some(content) = files(volume, pod, objects, facts) else {
        return Err(Cause::Unsupported(source_field_name(volume)));
    };
    // Report a missing object before creating anything.
    let content = content?;
    create(&dir)?;
    // Secrets and tokens must not be written to disk.
    if volume.secret.is_some() || volume.projected.is_some() {
        // The tmpfs is as large as the pod's memory limit, within fixed bounds. The upper bound has
        // room for the old and the new files during an update.
        let bytes = memory::of_pod(pod, facts)
            .unwrap_or(0)
            .clamp(MIN_SECRET_BYTES, 2 * MAX_BYTES);
        mounter
            .tmpfs(&dir, Some(bytes))
            .map_err(io("mount tmpfs on", &dir))?;
    }
    write(&dir, &content, group)?;
    Ok(dir)
}

/// Writes a volume's files. The setup for an ephemeral container can run at the same time as a
/// refresh, so a file lock serializes the writers. The lock is on the parent directory, which no
/// container can open.
fn write(dir: &Path, files: &Files, group: Option<u32>) -> Result<bool, Cause> {
    let parent = dir.parent().unwrap_or(dir);
    let lock = fs::File::open(parent).map_err(io("open", parent))?;
    lock.lock().map_err(io("lock", parent))?;
    writer::write(dir, files, group)
}

pub(crate) fn create(dir: &Path) -> Result<(), Cause> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(dir)
        .map_err(io("create", dir))
}

/// Sets up an emptyDir. This runs again for existing volumes, so there are three cases:
///
/// - A new volume on disk is made by [`create_on_disk`].
/// - A volume in memory or on huge pages is mounted, unless it already is. Only a new mount gets
///   its mode and group.
/// - An existing volume on disk is left as it is.
///
/// An unknown medium or an invalid page size is an error only at the first setup.
fn empty_dir(
    dir: &Path,
    source: &EmptyDirVolumeSource,
    pod: &Pod,
    facts: &Facts,
    mounter: &dyn Mounter,
) -> Result<(), Cause> {
    let group = fs_group(pod);
    let is_first_setup = !dir.exists();
    let medium = source.medium.as_deref().unwrap_or_default();
    let is_huge_pages = medium.starts_with("HugePages");
    let is_known = is_huge_pages || matches!(medium, "" | "Memory");
    if is_first_setup && !is_known {
        return Err(Cause::Field(format!("unknown storage medium {medium:?}")));
    }
    // The page size is `Some` only if hugetlbfs is to be mounted. It must not hide existing files,
    // which are on an earlier mount, or in a plain directory from an earlier release.
    let has_files = std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    let hugetlbfs_page_size = if is_huge_pages && !has_files {
        match huge_pages::page_size(pod, medium) {
            Ok(bytes) => Some(bytes),
            Err(why) if is_first_setup => return Err(Cause::Field(why)),
            // The volume already exists, so it stays as it is, without a new mount.
            Err(_) => None,
        }
    } else {
        None
    };
    let is_in_memory = medium == "Memory";
    let needs_mount = hugetlbfs_page_size.is_some() || is_in_memory;
    if is_first_setup && !needs_mount {
        return create_on_disk(dir, source, group);
    }
    // A new mount needs its mode and group. A mount is new at the first setup, and also after a
    // reboot, which leaves the directory but not the mount.
    let is_mount_point = || {
        mounter
            .mount_points_below(dir)
            .is_ok_and(|all| all.iter().any(|path| path == dir))
    };
    let is_new_mount = is_first_setup || (needs_mount && !is_mount_point());
    create(dir)?;
    if let Some(bytes) = hugetlbfs_page_size {
        let file_system = FileSystem {
            kind: "hugetlbfs",
            source: "nodev".into(),
            flags: nix::mount::MsFlags::MS_NOSUID | nix::mount::MsFlags::MS_NODEV,
            options: format!("pagesize={bytes}"),
        };
        (mounter.file_system(&file_system, dir)).map_err(io("mount hugetlbfs on", dir))?;
    }
    if is_in_memory {
        let bytes = memory::of_empty_dir(source, pod, facts);
        mounter
            .tmpfs(dir, bytes)
            .map_err(io("mount tmpfs on", dir))?;
    }
    if is_new_mount {
        set_mode_and_group(dir, source, group)?;
    }
    Ok(())
}

/// Creates an emptyDir on disk. The directory gets its final name only after its mode and group are
/// set. A later setup could not repair them: it must leave an existing directory alone, because the
/// pod may have changed the mode.
fn create_on_disk(
    dir: &Path,
    source: &EmptyDirVolumeSource,
    group: Option<u32>,
) -> Result<(), Cause> {
    // The name of a volume cannot contain a dot, so this is not another volume's directory.
    let unfinished = dir.with_extension("new");
    create(&unfinished)?;
    set_mode_and_group(&unfinished, source, group)?;
    caravel_host::files::rename(unfinished.as_path(), dir).map_err(io("create", dir))
}

/// As upstream, an emptyDir is world-writable by default. With an `fsGroup`, the setgid bit makes
/// new files inherit the group.
fn set_mode_and_group(
    dir: &Path,
    source: &EmptyDirVolumeSource,
    group: Option<u32>,
) -> Result<(), Cause> {
    let is_tmpfs = source.medium.as_deref() == Some("Memory");
    let default = if is_tmpfs { 0o1777 } else { 0o777 };
    let mode = source
        .mode
        .map_or(default, |mode| mode.unsigned_abs() & 0o1777);
    let group_bits = if group.is_some() { 0o2770 } else { 0 };
    fs::set_permissions(dir, Permissions::from_mode(mode | group_bits))
        .map_err(io("set permissions of", dir))?;
    if let Some(group) = group {
        chown(dir, None, Some(group)).map_err(io("set the group of", dir))?;
    }
    Ok(())
}

/// The name of the volume's source field in a manifest, such as `iscsi`.
fn source_field_name(volume: &Volume) -> String {
    let written = caravel_codec::to_value(volume);
    let mut fields = written
        .as_object()
        .into_iter()
        .flat_map(|fields| fields.keys());
    fields
        .find(|field| *field != "name")
        .cloned()
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::{FakeMounter, Source, TokenRequest, teardown};

    #[test]
    fn sets_up_refreshes_and_tears_down() {
        let dir = tempfile::tempdir().unwrap();
        let pod_dir = dir.path().join("pod");
        let host = dir.path().join("host");
        let mut pod: Pod = serde_json::from_value(
            json!({"metadata": {"name": "p"}, "spec": {"containers": [{"volumeMounts": [{"name": "conf"}]}], "volumes": [
                {"name": "scratch", "emptyDir": {}},
                {"name": "fast", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}},
                {"name": "conf", "configMap": {"name": "cm"}},
                {"name": "keys", "secret": {"secretName": "s"}},
                {"name": "host", "hostPath": {"path": host}},
            ]}}),
        )
        .unwrap();
        let mut objects = FetchedObjects::default();
        let mounter = FakeMounter::default();
        let facts = Facts::default();
        let missing = setup(&pod_dir, &pod, &objects, &facts, &mounter).unwrap_err();
        assert_eq!(
            Vec::from_iter(missing.iter().map(ToString::to_string)),
            [
                "MountVolume.SetUp failed for volume \"conf\" : configmap \"cm\" not found",
                "MountVolume.SetUp failed for volume \"keys\" : secret \"s\" not found"
            ]
        );
        assert!(host.is_dir());
        let map =
            |value: &str| Arc::new(serde_json::from_value(json!({"data": {"a": value}})).unwrap());
        objects.config_maps.insert("cm".into(), map("1"));
        objects.secrets.insert(
            "s".into(),
            Arc::new(serde_json::from_value(json!({"data": {"k": "djE="}})).unwrap()),
        );
        let first = setup(&pod_dir, &pod, &objects, &facts, &mounter).unwrap();
        assert_eq!(
            setup(&pod_dir, &pod, &objects, &facts, &mounter).unwrap(),
            first
        );
        assert_eq!(
            first["conf"],
            pod_dir.join("volumes/kubernetes.io~configmap/conf")
        );
        // `fast` has its `sizeLimit`. No memory limit is known, so `keys` has `MIN_SECRET_BYTES`.
        assert_eq!(
            mounter.mounts().values().cloned().collect::<Vec<_>>(),
            ["tmpfs size=1048576", "tmpfs size=16777216"]
        );
        objects.config_maps.insert("cm".into(), map("2"));
        assert!(refresh(&pod_dir, &pod, &objects, &facts).is_empty());
        assert_eq!(fs::read_to_string(first["conf"].join("a")).unwrap(), "2");

        // A refresh skips the volumes that no container mounts. Such volumes may exist from an
        // earlier release, but this release does not fetch their objects.
        pod.spec.as_mut().unwrap().containers.clear();
        assert!(refresh(&pod_dir, &pod, &FetchedObjects::default(), &facts).is_empty());

        fs::write(host.join("mine"), "stays").unwrap();
        teardown(&pod_dir, &mounter).unwrap();
        assert!(!pod_dir.exists() && mounter.mounts().is_empty());
        assert_eq!(fs::read_to_string(host.join("mine")).unwrap(), "stays");
    }

    /// Returns a pod with a volume for each kind of API object. Every volume has the file `file`.
    fn pod_of_all_sources() -> Pod {
        let bundle = json!({"name": "b", "optional": true, "path": "file"});
        let mounts = [
            "items",
            "optional-map",
            "optional-secret",
            "bundle",
            "token",
            "last",
        ]
        .map(|name| json!({"name": name}));
        serde_json::from_value(json!({"spec": {"containers": [{"volumeMounts": mounts}], "volumes": [
            {"name": "items", "configMap": {"name": "a", "items": [{"key": "file", "path": "file"}]}},
            {"name": "optional-map", "configMap": {"name": "b", "optional": true}},
            {"name": "optional-secret", "secret": {"secretName": "b", "optional": true}},
            {"name": "bundle", "projected": {"sources": [{"clusterTrustBundle": bundle}]}},
            {"name": "token", "projected": {"sources": [{"serviceAccountToken": {"path": "file"}}]}},
            {"name": "last", "configMap": {"name": "c"}},
        ]}}))
        .unwrap()
    }

    /// The objects that `pod_of_all_sources` refers to. Each has `text` as its value.
    fn objects_with(text: &str) -> FetchedObjects {
        let mut objects = FetchedObjects::default();
        for name in ["a", "b", "c"] {
            let map = serde_json::from_value(json!({"data": {"file": text}})).unwrap();
            objects.config_maps.insert(name.into(), Arc::new(map));
        }
        let secret = serde_json::from_value(json!({"data": {"file": text}})).unwrap();
        objects.secrets.insert("b".into(), Arc::new(secret));
        let pem = format!("-----BEGIN CERTIFICATE-----{text}-----END CERTIFICATE-----");
        let bundle = json!({"metadata": {"name": "b"}, "spec": {"trustBundle": pem}});
        objects.trust_bundles = vec![serde_json::from_value(bundle).unwrap()];
        let request = TokenRequest {
            audience: String::new(),
            expiration_seconds: 3600,
        };
        objects.tokens.insert(request, Ok(text.into()));
        objects
    }

    #[test]
    fn a_failing_volume_keeps_its_content_and_the_others_are_refreshed() {
        let pod = pod_of_all_sources();
        let facts = Facts::default();
        // The faults to inject, and the volumes that then fail. The first two remove a ConfigMap or
        // its key. The others make the fetch of an object fail.
        for (faults, expected) in [
            ("deleted", "items"),
            ("renamed", "items"),
            ("map", "optional-map"),
            ("secret", "optional-secret"),
            ("bundles", "bundle"),
            ("token", "token"),
            ("deleted secret token", "items optional-secret token"),
        ] {
            let top = tempfile::tempdir().unwrap();
            let mounter = FakeMounter::default();
            let paths = setup(top.path(), &pod, &objects_with("AAAA"), &facts, &mounter).unwrap();
            let read = |name: &str| fs::read(paths[name].join("file")).unwrap();
            let before = Vec::from_iter(volumes(&pod).map(|volume| read(&volume.name)));

            let mut objects = objects_with("BBBB");
            for fault in faults.split(' ') {
                match fault {
                    "deleted" => {
                        objects.config_maps.remove("a");
                    }
                    "renamed" => {
                        objects.config_maps.insert("a".into(), Arc::default());
                    }
                    "map" => {
                        objects.config_maps.remove("b");
                        objects
                            .failures
                            .insert(Source::ConfigMap("b".into()), "503".into());
                    }
                    "secret" => {
                        objects.secrets.clear();
                        objects
                            .failures
                            .insert(Source::Secret("b".into()), "503".into());
                    }
                    "bundles" => {
                        objects.trust_bundles.clear();
                        objects.failures.insert(Source::TrustBundles, "503".into());
                    }
                    _ => {
                        for token in objects.tokens.values_mut() {
                            let error = std::sync::Arc::new(std::io::Error::other("503"));
                            *token = Err(crate::TokenFailure(error));
                        }
                    }
                }
            }
            let errors = refresh(top.path(), &pod, &objects, &facts);
            let failed = Vec::from_iter(errors.into_iter().map(|error| error.volume));
            assert_eq!(failed.join(" "), expected, "{faults}");
            // Exactly the failed volumes still have their old content.
            for (volume, old) in volumes(&pod).zip(before) {
                let name = &volume.name;
                assert_eq!(read(name) == old, failed.contains(name), "{faults}: {name}");
            }
        }
    }

    #[test]
    fn a_refresh_writes_no_secret_to_a_directory_without_its_tmpfs() {
        let top = tempfile::tempdir().unwrap();
        let dir = top
            .path()
            .join("volumes/kubernetes.io~secret/optional-secret");
        create(&dir).unwrap();
        let pod = pod_of_all_sources();
        assert!(refresh(top.path(), &pod, &objects_with("AAAA"), &Facts::default()).is_empty());
        assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
    }

    #[test]
    fn an_empty_dir_in_memory_has_the_sticky_bit() {
        let top = tempfile::tempdir().unwrap();
        for (medium, expected) in [("", 0o777), ("Memory", 0o1777)] {
            let (dir, source) = (
                top.path().join(format!("v{medium}")),
                json!({"medium": medium}),
            );
            let source = serde_json::from_value(source).unwrap();
            empty_dir(
                &dir,
                &source,
                &Pod::default(),
                &Facts::default(),
                &FakeMounter::default(),
            )
            .unwrap();
            assert_eq!(
                fs::metadata(dir).unwrap().permissions().mode() & 0o7777,
                expected
            );
        }
    }

    #[test]
    fn the_size_of_a_tmpfs_depends_on_the_pods_memory_limit() {
        let facts = Facts {
            allocatable_memory: 1 << 30,
            ..Facts::default()
        };
        // The pod's memory limit, the emptyDir's `sizeLimit`, and the tmpfs sizes of the two
        // volumes in MiB. A limit of 0 means none. The emptyDir gets the least of both limits and
        // the node's 1024 MiB. The Secret gets the pod's limit, kept between 16 and 256 MiB.
        for (limit, size_limit, empty_dir, secret) in [
            ("0", "0", 1024, 256),
            ("64Mi", "0", 64, 64),
            ("64Mi", "1Gi", 64, 64),
            ("2Gi", "0", 1024, 256),
            ("8Mi", "1Mi", 1, 16),
        ] {
            let container = json!({"resources": {"limits": {"memory": limit}}});
            let pod = json!({"spec": {"containers": [container], "volumes": [
                {"name": "a", "emptyDir": {"medium": "Memory", "sizeLimit": size_limit}},
                {"name": "b", "secret": {"secretName": "s", "optional": true}},
            ]}});
            let pod = serde_json::from_value(pod).unwrap();
            let top = tempfile::tempdir().unwrap();
            let mounter = FakeMounter::default();
            setup(
                top.path(),
                &pod,
                &FetchedObjects::default(),
                &facts,
                &mounter,
            )
            .unwrap();
            assert_eq!(
                Vec::from_iter(mounter.mounts().values().cloned()),
                [empty_dir, secret].map(|mebibytes: u64| format!("tmpfs size={}", mebibytes << 20)),
                "{limit} {size_limit}"
            );
        }
    }

    #[test]
    fn an_interrupted_empty_dir_is_finished_and_a_finished_one_keeps_its_mode() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("v");
        let mode_after_setup = || {
            let source = EmptyDirVolumeSource::default();
            let mounter = FakeMounter::default();
            empty_dir(&dir, &source, &Pod::default(), &Facts::default(), &mounter).unwrap();
            fs::metadata(&dir).unwrap().permissions().mode() & 0o777
        };
        // A crash just after the creation leaves this directory.
        create(&top.path().join("v.new")).unwrap();
        assert_eq!(mode_after_setup(), 0o777);
        assert_eq!(fs::read_dir(top.path()).unwrap().count(), 1);
        fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
        assert_eq!(mode_after_setup(), 0o755);
    }
}
