//! Starts one container of a pod: its environment, mounts and files, then the runtime.
//!
//! Written anew with each start, as the kubelet does: `/etc/hosts` and the termination message file.
//! Never changes the pod's state; says what came of it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_runtime::{ContainerState, PidMode, RuntimeError, Started};
use caravel_volumes::{KernelMounter, sub_path};
use k8s_openapi::api::core::v1::{Container, Pod};

use super::checkpoint::Checkpoint;
use super::logs::{links, log_path};
use super::observed::label;
use super::sandbox_files::{self, HOSTNAME, RESOLV_CONF};
use super::steps::pod_directory;
use crate::admission::unsupported;
use crate::container::apparmor;
use crate::container::env;
use crate::container::expand::expand_text;
use crate::container::hosts;
use crate::container::spec::{self, Parts, SpecError};
use crate::container::{image_volumes, qos};
use crate::context::NodeContext;
use crate::spawn::blocking;
use crate::status::events::Kind;

const SERVICES: Duration = Duration::from_secs(10);

/// A container to be started.
pub(crate) struct Start {
    pub pod: Arc<Pod>,
    pub container: Container,
    pub id: String,
    pub restart: u32,
    pub streak: u32,
    pub ips: Vec<IpAddr>,
    pub volumes: BTreeMap<String, PathBuf>,
    /// Whose processes it is to see: that container's id, or its name if it does not run.
    pub target: Option<Result<String, String>>,
}

pub(crate) enum StartError {
    /// Nothing was created: the container waits with this reason and is tried again.
    Spec(SpecError),
    /// The container was created and could not run: it counts as an attempt.
    Run(String),
}

pub(crate) struct Running {
    pub started: Started,
    pub image: String,
    pub image_id: String,
    pub stop_signal: String,
}

pub(crate) async fn start(context: &NodeContext, order: &Start) -> Result<Running, StartError> {
    let spec = caravel_host::offload(build(context, order))
        .await
        .map_err(StartError::Spec)?;
    let label = |name: &str| spec.labels.get(name).cloned().unwrap_or_default();
    let (image, image_id) = (label(label::IMAGE), label(label::IMAGE_ID));
    let name = &order.container.name;
    let stop_signal = label(label::STOP_SIGNAL);
    let link = spec
        .log
        .path
        .clone()
        .map(|log| (container_log_link(context, order), log));
    let checkpoint = super::order::post_start(&order.container)
        .map(|_| Checkpoint::new(&pod_directory(context, &order.pod), name, &order.id));
    if let Some(checkpoint) = &checkpoint {
        caravel_host::blocking(|| checkpoint.begin_hook());
    }
    let result = context.runtime.start(spec).await;
    if let Some(checkpoint) = checkpoint.filter(|_| result.is_err()) {
        caravel_host::blocking(|| checkpoint.remove());
    }
    match result {
        Ok(started) => {
            context.events.container(
                &order.pod,
                name,
                Kind::Normal,
                "Created",
                format!("Created container: {name}"),
            );
            context.events.container(
                &order.pod,
                name,
                Kind::Normal,
                "Started",
                format!("Started container {name}"),
            );
            if let Some((link, log)) = link {
                caravel_host::blocking(|| {
                    let _ = std::fs::create_dir_all(link.parent().unwrap_or(Path::new("/")));
                    let _ = std::os::unix::fs::symlink(log, link);
                });
            }
            Ok(Running {
                started,
                image,
                image_id,
                stop_signal,
            })
        }
        Err(RuntimeError::Exists(_)) => match context.runtime.state(&order.id).await {
            Ok(ContainerState::Running(started)) => Ok(Running {
                started,
                image,
                image_id,
                stop_signal,
            }),
            _ => Err(StartError::Run(format!(
                "container {} exists already",
                order.id
            ))),
        },
        Err(error @ RuntimeError::StartTimeout(_)) => Err(StartError::Spec(SpecError {
            reason: "CreateContainerError",
            message: error.to_string(),
        })),
        Err(error) => {
            context.start_failed.notify_one();
            let _ = context.runtime.remove(&order.id).await;
            context.events.container(
                &order.pod,
                name,
                Kind::Warning,
                "Failed",
                format!("Error: {error}"),
            );
            Err(StartError::Run(error.to_string()))
        }
    }
}

async fn build(
    context: &NodeContext,
    order: &Start,
) -> Result<caravel_runtime::ContainerSpec, SpecError> {
    let (pod, container) = (&order.pod, &order.container);
    let target =
        order.target.clone().transpose().map_err(|name| {
            SpecError::config(format!("the target container {name} is not running"))
        })?;
    unsupported::admit_ephemeral(pod, container, apparmor::is_enabled())
        .map_err(SpecError::config)?;
    let mut known = context.services_known.clone();
    if !context.is_standalone()
        && !matches!(
            tokio::time::timeout(SERVICES, known.wait_for(|known| *known)).await,
            Ok(Ok(_))
        )
    {
        return Err(SpecError::config(
            "services have not yet been read at least once, cannot construct envvars",
        ));
    }
    let objects = context
        .objects
        .of_environment(&context.api, pod, container, &context.config.offline)
        .await
        .map_err(|e| SpecError::config(e.to_string()))?;
    let facts = context.facts(&order.ips);
    let env = caravel_host::blocking(|| {
        let services = context.services.state();
        env::environment(
            pod,
            container,
            (&objects, &order.volumes),
            &services,
            &facts,
        )
    })
    .map_err(|e| SpecError::config(e.0))?;

    let name = container.image.as_deref().unwrap_or_default();
    let image = match blocking(context.verified_images.lookup(&context.images, pod, name)).await {
        Ok(Some(image)) => image,
        _ => {
            return Err(SpecError {
                reason: "CreateContainerError",
                message: "its image is no longer on this machine".into(),
            });
        }
    };
    let directory = pod_directory(context, pod);
    let mut sources = Vec::new();
    for (index, mount) in container.volume_mounts.iter().flatten().enumerate() {
        let volume = match image_volumes::source(pod, &mount.name) {
            Some(source) => image_volumes::mount(context, pod, &mount.name, source).await,
            None => (order.volumes.get(&mount.name).cloned())
                .ok_or_else(|| format!("volume \"{}\" is not set up", mount.name)),
        };
        let volume = volume.map_err(SpecError::config)?;
        let sub = match (&mount.sub_path, &mount.sub_path_expr) {
            (Some(sub), _) if !sub.is_empty() => Some(sub.clone()),
            (_, Some(sub)) if !sub.is_empty() => Some(
                expand_text(sub, |name| env.get(name).map(Vec::as_slice)).map_err(|error| {
                    SpecError::config(format!(
                        "subPathExpr of volumeMount {:?} {error}",
                        mount.name
                    ))
                })?,
            ),
            _ => None,
        };
        let source = match sub {
            None => volume,
            Some(sub) => {
                let (directory, name, container) = (
                    directory.clone(),
                    mount.name.clone(),
                    container.name.clone(),
                );
                blocking(move || {
                    sub_path(
                        &directory,
                        &name,
                        &volume,
                        &container,
                        index,
                        &sub,
                        &mut KernelMounter,
                    )
                })
                .await
                .map_err(|e| {
                    SpecError::config(format!(
                        "failed to prepare subPath for volumeMount \"{}\" of container \"{}\": {e}",
                        mount.name, order.container.name
                    ))
                })?
            }
        };
        sources.push(source);
    }
    let log = log_path(context, pod, &container.name, order.restart);
    let files = pod_files(context, order, &directory, &log).map_err(|e| SpecError {
        reason: "CreateContainerError",
        message: format!("write the pod's files in {}: {e}", directory.display()),
    })?;
    let edits = Box::pin(crate::devices::allocate::of_container(
        context, pod, container,
    ))
    .await;
    let edits = edits.map_err(SpecError::config)?;
    let own_variables = Vec::from_iter(env.keys().cloned());
    let parts = Parts {
        id: order.id.clone(),
        restart: order.restart,
        streak: order.streak,
        image: &image,
        env,
        sources,
        files: files.0,
        termination: files.1,
        log,
        machine_memory: context.machine.memory,
        seccomp_root: context.config.kubelet_dir.join("seccomp"),
    };
    let mut spec = spec::container(pod, container, parts)?;
    let of_pod = pod
        .spec
        .iter()
        .flat_map(|it| qos::closed_page_sizes(it, &context.machine.huge_pages));
    for size in of_pod {
        spec.resources.hugepages.entry(size).or_default();
    }
    let profile = apparmor::profile(context, pod, container).await;
    spec.security.apparmor = profile.map_err(|message| SpecError {
        reason: "CreateContainerError",
        message,
    })?;
    for device in container.volume_devices.iter().flatten() {
        let missing = || SpecError::config(format!("volume {:?} is not set up", device.name));
        spec.devices.push(caravel_runtime::Device {
            source: order.volumes.get(&device.name).ok_or_else(missing)?.clone(),
            target: spec::absolute(&device.device_path),
            permissions: spec::device_permissions(pod, &device.name).into(),
            ..Default::default()
        });
    }
    edits.apply(&mut spec, |name| own_variables.iter().any(|it| it == name));
    if let Some(id) = target {
        spec.pid = PidMode::Container(id);
    }
    Ok(spec)
}

type Files = (Vec<(PathBuf, &'static str)>, PathBuf);

/// The files that the kubelet manages in each container.
fn pod_files(
    context: &NodeContext,
    order: &Start,
    directory: &Path,
    log: &Path,
) -> std::io::Result<Files> {
    let machine = context.machine_files();
    let around = context.surroundings(&machine);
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
    let hosts = write("etc-hosts", hosts::hosts(&order.pod, &order.ips, &around))?;
    let resolv = hosts::resolv_conf(&order.pod, &around);
    let resolv = sandbox_files::ensure(directory, RESOLV_CONF, &resolv)?;
    let hostname = format!("{}\n", hosts::hostname(&order.pod, &around));
    let hostname = sandbox_files::ensure(directory, HOSTNAME, &hostname)?;
    let messages = directory.join("containers").join(&order.container.name);
    std::fs::create_dir_all(&messages)?;
    let termination = messages.join(format!("termination-{}", order.restart));
    std::fs::write(&termination, "")?;
    // Whoever the container runs as may write it.
    std::fs::set_permissions(
        &termination,
        std::os::unix::fs::PermissionsExt::from_mode(0o666),
    )?;
    Ok((
        vec![
            (hosts, "/etc/hosts"),
            (resolv, "/etc/resolv.conf"),
            (hostname, "/etc/hostname"),
        ],
        termination,
    ))
}

/// Where log collectors look: `/var/log/containers/<pod>_<namespace>_<container>-<id>.log`.
fn container_log_link(context: &NodeContext, order: &Start) -> PathBuf {
    let meta = &order.pod.metadata;
    let name = format!(
        "{}_{}_{}-{}",
        meta.name().to_owned(),
        meta.namespace().to_owned(),
        order.container.name,
        order.id
    );
    // A file name has at most 255 bytes. The kubelet cuts it the same way.
    links(context).join(format!("{name:.251}.log"))
}
