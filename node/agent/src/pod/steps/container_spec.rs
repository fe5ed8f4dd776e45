//! Builds the runtime's specification of one container: its environment, mounts, devices and files.
//!
//! As in the kubelet, `/etc/hosts` and the termination message file are written again for each start.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use caravel_host::spawn_blocking;
use caravel_node_plugins::Devices;
use caravel_node_state::events::Events;
use caravel_runtime::PidMode;
use k8s_openapi::api::core::v1::{Container, Pod, VolumeMount};

use super::environment::Environments;
use super::image::ImagePuller;
use super::sandbox_files::{self, HOSTNAME, RESOLV_CONF};
use super::volumes::{Volumes, image_source};
use crate::admission::unsupported;
use crate::container::env::Environment;
use crate::container::node_info::NodeInfo;
use crate::container::spec::{self, SpecError, SpecInputs};
use crate::container::{apparmor, expand, hosts, qos};
use crate::pod::paths::PodPaths;

/// A request to start a container.
pub(crate) struct Start {
    pub pod: Arc<Pod>,
    pub container: Container,
    pub id: String,
    pub restart_count: u32,
    /// This count determines the CrashLoopBackOff delay.
    pub consecutive_restarts: u32,
    pub ips: Vec<IpAddr>,
    /// The host paths of the pod's volumes, by name.
    pub volumes: BTreeMap<String, PathBuf>,
    /// For an ephemeral container with a target, the ID of the container whose PID namespace it joins.
    pub target: Option<Result<String, TargetNotRunning>>,
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("the target container {0} is not running")]
pub(crate) struct TargetNotRunning(pub String);

/// The files that the node provides in a container.
struct PodFiles {
    /// Files such as `/etc/hosts`, each with its host path and its container path.
    etc: Vec<(PathBuf, &'static str)>,
    /// The host path of the termination message file.
    termination: PathBuf,
}

#[derive(Clone)]
pub(crate) struct SpecBuilder {
    paths: PodPaths,
    node: NodeInfo,
    environments: Environments,
    images: ImagePuller,
    volumes: Volumes,
    devices: Devices,
    events: Events,
}

impl SpecBuilder {
    pub fn new(
        paths: PodPaths,
        node: NodeInfo,
        environments: Environments,
        images: ImagePuller,
        volumes: Volumes,
        devices: Devices,
        events: Events,
    ) -> Self {
        Self {
            paths,
            node,
            environments,
            images,
            volumes,
            devices,
            events,
        }
    }

    /// Gathers the inputs, builds the spec from them with `spec::container`, and then adds the
    /// settings that depend on this node: huge pages, AppArmor and devices.
    pub async fn build(
        &self,
        request: &Start,
    ) -> Result<caravel_runtime::ContainerSpec, SpecError> {
        let (pod, container) = (&request.pod, &request.container);
        // An ephemeral container needs its target to be running, and its AppArmor profile to be
        // supported.
        let target = request
            .target
            .clone()
            .transpose()
            .map_err(SpecError::config)?;
        unsupported::admit_ephemeral(pod, container, apparmor::is_enabled(self.node.machine()))
            .map_err(SpecError::config)?;
        let volumes = self.prepare_volumes(request).await?;
        let env = self
            .environments
            .of_container(pod, container, &request.ips, &volumes)
            .await
            .map_err(SpecError::config)?;
        let image_name = container.image.as_deref().unwrap_or_default();
        let Ok(Some(image)) = spawn_blocking(self.images.lookup(pod, image_name)).await else {
            return Err(SpecError::create("its image is no longer on this machine"));
        };
        let directory = self.paths.directory(pod);
        let mut sources = Vec::new();
        for (index, mount) in container.volume_mounts.iter().flatten().enumerate() {
            sources.push(
                self.mount_source(request, &volumes, index, mount, &env)
                    .await?,
            );
        }
        let log = self
            .paths
            .log_path(pod, &container.name, request.restart_count);
        let files = self
            .write_pod_files(request, &directory, &log)
            .map_err(|error| {
                SpecError::create(format!(
                    "write the pod's files in {}: {error}",
                    directory.display()
                ))
            })?;
        let device_edits = Box::pin(self.devices.allocate(pod, container)).await;
        let device_edits = device_edits.map_err(SpecError::config)?;
        let own_variables = Vec::from_iter(env.keys().cloned());
        let inputs = SpecInputs {
            id: request.id.clone(),
            restart_count: request.restart_count,
            consecutive_restarts: request.consecutive_restarts,
            image: &image,
            env,
            sources,
            files: files.etc,
            termination: files.termination,
            log,
            machine_memory: self.node.capacity().memory,
            seccomp_root: self.paths.seccomp_root(),
        };
        let mut container_spec = spec::container(pod, container, inputs)?;
        // Without a pod-level limit for a huge page size, the container may use only what its own
        // limit allows, which defaults to 0.
        let sizes_without_pod_limit = pod.spec.iter().flat_map(|pod_spec| {
            qos::closed_page_sizes(pod_spec, &self.node.capacity().huge_pages)
        });
        for size in sizes_without_pod_limit {
            container_spec.resources.hugepages.entry(size).or_insert(0);
        }
        let profile = apparmor::profile(self.node.machine(), &self.events, pod, container).await;
        container_spec.security.apparmor = profile.map_err(SpecError::create)?;
        // Add the raw block volumes.
        for device in container.volume_devices.iter().flatten() {
            let missing = || SpecError::config(format!("volume {:?} is not set up", device.name));
            container_spec.devices.push(caravel_runtime::Device {
                source: volumes.get(&device.name).ok_or_else(missing)?.clone(),
                target: spec::absolute(&device.device_path),
                permissions: spec::device_permissions(pod, &device.name).into(),
                ..Default::default()
            });
        }
        // Add the devices, mounts and variables from device plugins and DRA drivers. The closure
        // tells which variables the container sets itself.
        device_edits.apply(&mut container_spec, |name| {
            own_variables.iter().any(|own| own == name)
        });
        if let Some(id) = target {
            container_spec.pid = PidMode::Container(id);
        }
        Ok(container_spec)
    }

    /// Returns the host paths of the pod's volumes, once they are ready for this container.
    async fn prepare_volumes(
        &self,
        request: &Start,
    ) -> Result<BTreeMap<String, PathBuf>, SpecError> {
        let (pod, container) = (&request.pod, &request.container);
        // Remount the pod's network volumes if their mounts are broken.
        let repaired = self
            .volumes
            .claims()
            .repair_shares(pod, &container.name)
            .await;
        repaired.map_err(SpecError::config)?;
        // An ephemeral container may use a volume that no other container uses. Set that volume up
        // now.
        let mut host_paths = request.volumes.clone();
        self.volumes
            .set_up_for_ephemeral(pod, &container.name, &mut host_paths)
            .await
            .map_err(SpecError::config)?;
        Ok(host_paths)
    }

    /// Returns the host path for the container's volume mount number `index`.
    async fn mount_source(
        &self,
        request: &Start,
        volumes: &BTreeMap<String, PathBuf>,
        index: usize,
        mount: &VolumeMount,
        env: &Environment,
    ) -> Result<PathBuf, SpecError> {
        let pod = &request.pod;
        let name = &mount.name;
        let volume = match image_source(pod, name) {
            Some(source) => self
                .volumes
                .mount_image(&self.images, pod, name, source)
                .await
                .map_err(SpecError::config)?,
            None => volumes
                .get(name)
                .cloned()
                .ok_or_else(|| SpecError::config(format!("volume \"{name}\" is not set up")))?,
        };
        let sub = match (&mount.sub_path, &mount.sub_path_expr) {
            (Some(sub), _) if !sub.is_empty() => Some(sub.clone()),
            (_, Some(sub)) if !sub.is_empty() => Some(
                expand::sub_path(name, sub, |variable| env.get(variable).map(Vec::as_slice))
                    .map_err(SpecError::config)?,
            ),
            _ => None,
        };
        let Some(sub) = sub else {
            return Ok(volume);
        };
        let container = &request.container.name;
        let mounted = self
            .volumes
            .mount_sub_path(pod, container, index, name, volume, sub);
        mounted.await.map_err(|error| {
            SpecError::config(format!(
                "failed to prepare subPath for volumeMount \"{name}\" of container \"{container}\": {error}"
            ))
        })
    }

    /// Writes the files that the kubelet provides in each container.
    fn write_pod_files(
        &self,
        request: &Start,
        directory: &Path,
        log: &Path,
    ) -> std::io::Result<PodFiles> {
        let host_files = self.node.host_files();
        let dns = self.node.dns(&host_files);
        let write = |name: &str, text: String| -> std::io::Result<PathBuf> {
            let path = directory.join(name);
            std::fs::write(&path, text)?;
            std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
            Ok(path)
        };
        std::fs::create_dir_all(directory)?;
        if let Some(parent) = log.parent() {
            std::fs::create_dir_all(parent)?;
        }
        let hosts = write("etc-hosts", hosts::hosts(&request.pod, &request.ips, &dns))?;
        let resolv = hosts::resolv_conf(&request.pod, &dns);
        let resolv = sandbox_files::ensure(directory, RESOLV_CONF, &resolv)?;
        let hostname = format!("{}\n", hosts::hostname(&request.pod, &dns));
        let hostname = sandbox_files::ensure(directory, HOSTNAME, &hostname)?;
        let messages = directory.join("containers").join(&request.container.name);
        std::fs::create_dir_all(&messages)?;
        let termination = messages.join(format!("termination-{}", request.restart_count));
        std::fs::write(&termination, "")?;
        // The file must be writable for whichever user the container runs as.
        std::fs::set_permissions(
            &termination,
            std::os::unix::fs::PermissionsExt::from_mode(0o666),
        )?;
        Ok(PodFiles {
            etc: vec![
                (hosts, "/etc/hosts"),
                (resolv, "/etc/resolv.conf"),
                (hostname, "/etc/hostname"),
            ],
            termination,
        })
    }
}
