//! Exports the images of the containerd of k3s or kubeadm, for a migration to Caravel. It also
//! stops that runtime's pods through the CRI, and verifies that none of their processes remains.

use super::{pre_stop, program, volumes};
use crate::installation::{Distribution, Installation, names_in};
use anyhow::{Context as _, Result, ensure};
use caravel_kubelet::cri::image_service_client::ImageServiceClient;
use caravel_kubelet::cri::runtime_service_client::RuntimeServiceClient;
use caravel_kubelet::cri::{
    Container, ContainerState, IdRequest, ListContainersRequest, ListImagesRequest,
    ListPodSandboxRequest, StopContainerRequest,
};
use futures::future::join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};

const TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// The grace period of the old control plane's containers, in seconds. It is short because their
/// data is exported by now, and an API server whose etcd has stopped never exits by itself.
const CONTROL_PLANE_GRACE_SECONDS: i64 = 3;
const CONTROL_PLANE: [&str; 4] = [
    "etcd",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
];

type Runtime = RuntimeServiceClient<Channel>;

fn channel(installation: &Installation) -> Result<Channel> {
    let address = format!("unix://{}", installation.runtime_socket());
    Ok(Endpoint::from_shared(address)?.connect_lazy())
}

/// The names of each image: its tags, or its digests if it has no tag. A tagged image is listed
/// without its digests, because the import records them anyway.
pub async fn images(installation: &Installation) -> Result<Vec<Vec<String>>> {
    let mut client = ImageServiceClient::new(channel(installation)?)
        .max_decoding_message_size(MAX_MESSAGE_BYTES);
    let listed = timeout(TIMEOUT, client.list_images(ListImagesRequest::default())).await?;
    let images = listed
        .context("list containerd's images")?
        .into_inner()
        .images;
    let names = images.into_iter().map(|image| {
        if image.repo_tags.is_empty() {
            image.repo_digests
        } else {
            image.repo_tags
        }
    });
    Ok(names.filter(|names| !names.is_empty()).collect())
}

pub async fn export_image(
    installation: &Installation,
    names: &[String],
    archive: &str,
) -> Result<()> {
    let socket = installation.runtime_socket();
    let mut command_line = vec![
        "ctr",
        "--address",
        socket,
        "--namespace",
        "k8s.io",
        "images",
        "export",
        archive,
    ];
    command_line.extend(names.iter().map(String::as_str));
    program::run(installation, &command_line, "")
        .await
        .map(drop)
}

/// Stops all pods. The kubelet must have exited. Fails if a process of a pod remains. If none
/// remains, the errors of individual stop requests are returned as warnings.
pub async fn stop_all(installation: &Installation) -> Result<Vec<String>> {
    let mut runtime =
        Runtime::new(channel(installation)?).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let (containers, _started_containerd) = list_containers(installation, &mut runtime).await?;
    let sandboxes = timeout(
        TIMEOUT,
        runtime.list_pod_sandbox(ListPodSandboxRequest::default()),
    )
    .await?;
    let sandboxes = sandboxes
        .context("list containerd's pods")?
        .into_inner()
        .items;
    let running = containers
        .iter()
        .filter(|container| container.state() != ContainerState::Exited);
    // Stop the pods with CSI or NFS volumes first, and unmount those volumes. Another pod may serve
    // such a volume, and must keep running until the last write.
    let (with_remote_volumes, others): (Vec<&Container>, Vec<&Container>) =
        running.partition(|container| {
            let pod = container.labels.get("io.kubernetes.pod.uid");
            pod.is_some_and(|uid| volumes::has_remote_volume(&Path::new(volumes::PODS).join(uid)))
        });
    let mut results = Vec::new();
    if !with_remote_volumes.is_empty() {
        results.extend(stop_containers(&runtime, &with_remote_volumes).await);
        let kubelet_mount_prefixes = volumes::kubelet_mount_prefixes();
        volumes::unmount(&kubelet_mount_prefixes)?;
    }
    results.extend(stop_containers(&runtime, &others).await);
    // Stopping a sandbox also releases the pod's address and host ports.
    let stops = sandboxes.iter().map(|sandbox| {
        let mut runtime = runtime.clone();
        let request = IdRequest {
            id: sandbox.id.clone(),
        };
        async move {
            timeout(TIMEOUT, runtime.stop_pod_sandbox(request)).await??;
            anyhow::Ok(())
        }
    });
    results.extend(join_all(stops).await);
    // The responses do not prove that the pods have stopped, so check the processes themselves.
    let mut ids = Vec::from_iter(containers.iter().map(|container| container.id.as_str()));
    ids.extend(sandboxes.iter().map(|sandbox| sandbox.id.as_str()));
    wait_for_no_pod_processes(&ids).await?;
    kill_bundled(installation, &["containerd", "containerd-shim"]);
    let errors = results.into_iter().filter_map(Result::err);
    Ok(errors
        .map(|error| caravel_client::describe(&error))
        .collect())
}

/// Lists the containers, retrying until containerd responds. k3s's containerd has exited with k3s,
/// so it is started again, and reconnects to the containers' shims. That process is returned too.
async fn list_containers(
    installation: &Installation,
    runtime: &mut Runtime,
) -> Result<(Vec<Container>, Option<tokio::process::Child>)> {
    let is_k3s = installation.distribution == Distribution::K3s;
    let mut started_containerd = None;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let request = ListContainersRequest::default();
        let listed = timeout(TIMEOUT, runtime.list_containers(request)).await?;
        match listed {
            Ok(listed) => return Ok((listed.into_inner().containers, started_containerd)),
            Err(status) if Instant::now() > deadline => {
                return Err(status).context("list containerd's containers");
            }
            Err(_) if is_k3s && started_containerd.is_none() => {
                started_containerd = Some(start_containerd(installation)?)
            }
            Err(_) => sleep(POLL).await,
        }
    }
}

/// Stops the containers concurrently.
async fn stop_containers(runtime: &Runtime, containers: &[&Container]) -> Vec<Result<()>> {
    let mut stops = Vec::new();
    for container in containers {
        stops.push(stop(runtime.clone(), container));
    }
    join_all(stops).await
}

/// Waits until no process is in the cgroup of a pod, or of a container with one of these `ids`.
async fn wait_for_no_pod_processes(ids: &[&str]) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let left = processes(|directory| {
            let cgroups = fs::read_to_string(directory.join("cgroup")).unwrap_or_default();
            is_in_pod(&cgroups, ids)
        });
        if left.is_empty() {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "these processes of old pods are still running: {left:?}. Stop them, and run the command again"
        );
        sleep(POLL).await;
    }
}

fn start_containerd(installation: &Installation) -> Result<tokio::process::Child> {
    let agent = installation.root.join("agent");
    program::command(installation, "containerd")
        .args([
            "--address",
            installation.runtime_socket(),
            "--state",
            "/run/k3s/containerd",
        ])
        .arg("--config")
        .arg(agent.join("etc/containerd/config.toml"))
        .arg("--root")
        .arg(agent.join("containerd"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("start k3s's containerd")
}

/// Kills the containerd that an interrupted [`stop_all`] has started, because that process would
/// keep k3s from starting its own containerd.
pub fn kill_own_containerd(installation: &Installation) {
    kill_bundled(installation, &["containerd"]);
}

/// Kills the processes with one of these `names` whose program is in k3s's data directory. The
/// names are compared with `/proc/PID/comm`, which the kernel cuts to 15 bytes.
fn kill_bundled(installation: &Installation, names: &[&str]) {
    if installation.distribution != Distribution::K3s {
        return;
    }
    let Ok(bundled) = installation.root.join("data").canonicalize() else {
        return;
    };
    let is_runtime = |directory: &Path| {
        fs::read_link(directory.join("exe")).is_ok_and(|program| program.starts_with(&bundled))
            && fs::read_to_string(directory.join("comm"))
                .is_ok_and(|name| names.contains(&name.trim_end()))
    };
    for pid in processes(is_runtime) {
        // The process may have exited meanwhile.
        _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
}

/// Runs the container's preStop hook, and then stops the container with its stop signal. Both share
/// the pod's grace period.
async fn stop(mut runtime: Runtime, container: &Container) -> Result<()> {
    let started = Instant::now();
    let grace = grace_period(&container.labels, &container.annotations);
    let period = Duration::from_secs(grace.unsigned_abs());
    let hook = Box::pin(pre_stop::run(&mut runtime, container, grace));
    // As in the kubelet, a hook that fails does not prevent the stop.
    _ = timeout(period, hook).await;
    // The container gets the rest of the grace period, but at least two seconds.
    let used = i64::try_from(started.elapsed().as_secs()).unwrap_or(grace);
    let request = StopContainerRequest {
        id: container.id.clone(),
        timeout_seconds: (grace - used).max(2),
    };
    timeout(period + TIMEOUT, runtime.stop_container(request)).await??;
    Ok(())
}

/// A container's grace period in seconds, from the labels and annotations that the kubelet gave it.
fn grace_period(labels: &BTreeMap<String, String>, annotations: &BTreeMap<String, String>) -> i64 {
    let label = |key: &str| labels.get(key).map_or("", String::as_str);
    if label("io.kubernetes.pod.namespace") == "kube-system"
        && CONTROL_PLANE.contains(&label("io.kubernetes.container.name"))
    {
        return CONTROL_PLANE_GRACE_SECONDS;
    }
    let grace = annotations.get("io.kubernetes.pod.terminationGracePeriod");
    let grace = grace.and_then(|seconds| seconds.parse::<i64>().ok());
    grace.unwrap_or(30).max(1)
}

/// Whether a process with this `/proc/PID/cgroup` belongs to a kubelet's pod, or to one of the containers in `ids`.
fn is_in_pod(cgroups: &str, ids: &[&str]) -> bool {
    cgroups.contains(":/kubepods") || ids.iter().any(|id| cgroups.contains(id))
}

/// The IDs of the live processes whose directories in `/proc` match.
fn processes(matches: impl Fn(&Path) -> bool) -> Vec<i32> {
    let pids = names_in(Path::new("/proc"))
        .into_iter()
        .filter_map(|name| name.parse::<i32>().ok());
    let is_match = |pid: &i32| {
        let directory = Path::new("/proc").join(pid.to_string());
        // A process whose main thread has exited still runs if it has other threads.
        let is_zombie =
            |status: String| status.contains("State:\tZ") && status.contains("Threads:\t1\n");
        matches(&directory) && !fs::read_to_string(directory.join("status")).is_ok_and(is_zombie)
    };
    pids.filter(is_match).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_in_a_pod_by_its_cgroup() {
        for (cgroups, expected) in [
            (
                "0::/kubepods.slice/kubepods-pod1.slice/cri-containerd-ff.scope\n",
                true,
            ),
            ("4:memory:/kubepods/pod1/ff\n0::/\n", true),
            // This matches by the container's ID.
            ("0::/custom/kubepods/pod1/abc123\n", true),
            // This pod belongs to a cluster that runs inside a Docker container.
            ("0::/system.slice/docker-ee.scope/kubepods/pod1/ff\n", false),
            ("0::/system.slice/containerd.service\n", false),
        ] {
            assert_eq!(is_in_pod(cgroups, &["abc123"]), expected, "{cgroups}");
        }
    }

    #[test]
    fn only_the_control_plane_gets_a_shorter_grace_period() {
        let map = |pairs: &[(&str, &str)]| {
            let entry =
                |(key, value): &(&str, &str)| (format!("io.kubernetes.{key}"), (*value).to_owned());
            BTreeMap::from_iter(pairs.iter().map(entry))
        };
        let annotations = map(&[("pod.terminationGracePeriod", "90")]);
        for (namespace, expected) in [("a", 90), ("kube-system", CONTROL_PLANE_GRACE_SECONDS)] {
            let labels = map(&[("pod.namespace", namespace), ("container.name", "etcd")]);
            assert_eq!(grace_period(&labels, &annotations), expected);
        }
    }
}
