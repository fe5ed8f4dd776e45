//! Implements the CRI's `RuntimeService`, for `crictl` and monitoring agents. The calls may block,
//! because the listener runs them outside the async worker threads.

use std::sync::Arc;
use std::time::Duration;

use caravel_cri::{Container, info};
use caravel_kubelet::cri::runtime_config_response::{CgroupDriver, Linux};
use caravel_kubelet::cri::runtime_service_server::RuntimeService;
use caravel_kubelet::cri::{self, Empty, IdRequest, InspectRequest, StreamUrl};
use caravel_node_state::events::Kind;
use caravel_node_state::health::Part;
use futures::stream::BoxStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::inventory::{self, Inventory};
use super::stats::StatsReader;
use super::streams::Streams;
use super::{CriServer, events};
use crate::container::label;
use crate::pod::plan::MAX_GRACE_SECONDS;
use crate::pod::steps::stop;

type Reply<T> = Result<Response<T>, Status>;

pub(super) struct CriRuntimeService {
    server: Arc<CriServer>,
    /// Reads snapshots of the runtime's sandboxes and containers.
    inventory: Inventory,
    stats_reader: StatsReader,
    /// Serves exec, attach and port forwarding.
    streams: Streams,
}

impl CriRuntimeService {
    /// `readers` limits the number of calls that read a snapshot at once.
    pub fn new(server: Arc<CriServer>, readers: Arc<Semaphore>) -> Self {
        let CriServer { runtime, pods, .. } = &*server;
        Self {
            inventory: Inventory {
                runtime: runtime.clone(),
                images: server.images.clone(),
                pods: pods.clone(),
                pod_logs: server.pod_logs.clone(),
                readers,
            },
            stats_reader: StatsReader::new(runtime.clone(), pods.clone(), server.data_dir.clone()),
            streams: Streams::new(runtime.clone()),
            server,
        }
    }

    /// Stops a container. The task that runs the pod treats the exit like any other, and applies
    /// the restart policy. As with a kubelet, no `preStop` hook runs.
    async fn stop(&self, container: &Container, grace_seconds: i64) -> Result<(), Status> {
        if !container.state.is_running() {
            return Ok(());
        }
        let name = &container.name;
        tracing::info!(
            namespace = container.sandbox.namespace,
            pod = container.sandbox.name,
            container = name,
            "stopping a container for a CRI client"
        );
        let pod = container.sandbox.pod.clone();
        if let Some(pod) = &pod {
            let message = format!("Stopping container {name} at the request of a CRI client");
            (self.server.events).container(pod, name, Kind::Normal, "Killing", message);
        }
        let signal = container.spec.labels.get(label::STOP_SIGNAL);
        // `container: None` skips the hook, and an empty `after` waits for no other container.
        let stop_spec = stop::StopSpec {
            pod: pod.unwrap_or_default(),
            container: None,
            id: container.id().to_owned(),
            signal: stop::signal_number(signal.map_or("", String::as_str)),
            ip: None,
            after: Vec::new(),
        };
        let grace = Duration::from_secs(grace_seconds.clamp(0, MAX_GRACE_SECONDS).unsigned_abs());
        let (_deadline_sender, deadline) = watch::channel(Instant::now() + grace);
        match stop::stop(
            &*self.server.runtime,
            &self.server.events,
            stop_spec,
            deadline,
        )
        .await
        {
            Ok(()) | Err(caravel_runtime::RuntimeError::NoContainer(_)) => Ok(()),
            Err(error) => Err(inventory::status(error)),
        }
    }

    /// Finds a running container by its ID, or by a prefix of it.
    async fn running(&self, prefix: &str) -> Result<Container, Status> {
        let snapshot = self.inventory.for_container(prefix).await?;
        snapshot.running_container(prefix).cloned()
    }
}

/// Maps `NotFound` to `None` for a full ID, because the CRI requires that stopping a deleted object
/// succeeds. An unknown prefix of an ID is more likely a typo, and stays an error.
fn unless_deleted<T>(found: Result<T, Status>, id: &str) -> Result<Option<T>, Status> {
    match found {
        Err(status) if status.code() == Code::NotFound && inventory::is_whole_id(id) => Ok(None),
        found => found.map(Some),
    }
}

#[tonic::async_trait]
impl RuntimeService for CriRuntimeService {
    type GetContainerEventsStream = BoxStream<'static, Result<cri::ContainerEvent, Status>>;

    async fn version(&self, _: Request<Empty>) -> Reply<cri::VersionResponse> {
        Ok(Response::new(cri::VersionResponse {
            version: "0.1.0".into(),
            runtime_name: "caravel".into(),
            runtime_version: env!("CARGO_PKG_VERSION").into(),
            runtime_api_version: "v1".into(),
        }))
    }

    async fn status(&self, request: Request<cri::StatusRequest>) -> Reply<cri::StatusResponse> {
        let problems = self.server.health.borrow().problems.clone();
        // Each row has the parts of the node that a condition depends on, the condition's type,
        // and its reason if it is false.
        let conditions = [
            (&[Part::Runtime][..], "RuntimeReady", "RuntimeNotReady"),
            (
                &[Part::Cni, Part::Network],
                "NetworkReady",
                "NetworkPluginNotReady",
            ),
        ];
        let conditions = conditions.map(|(parts, name, reason)| {
            let problem = parts.iter().find_map(|part| problems.get(part));
            cri::Condition {
                r#type: name.into(),
                status: problem.is_none(),
                reason: problem.map_or("", |_| reason).into(),
                message: problem.cloned().unwrap_or_default(),
            }
        });
        let server = &self.server;
        let config = serde_json::json!({
            "rootDir": server.data_dir.to_string_lossy(),
            "stateDir": server.run_dir.to_string_lossy(),
            "cgroupParent": server.cgroup_parent,
        });
        let info = (request.get_ref().verbose).then(|| ("config".to_owned(), config.to_string()));
        Ok(Response::new(cri::StatusResponse {
            status: Some(cri::status_response::Conditions {
                conditions: conditions.into(),
            }),
            info: info.into_iter().collect(),
        }))
    }

    async fn runtime_config(&self, _: Request<Empty>) -> Reply<cri::RuntimeConfigResponse> {
        let cgroup_driver = CgroupDriver::Cgroupfs.into();
        let linux = Some(Linux { cgroup_driver });
        Ok(Response::new(cri::RuntimeConfigResponse { linux }))
    }

    async fn list_pod_sandbox(
        &self,
        request: Request<cri::ListPodSandboxRequest>,
    ) -> Reply<cri::ListPodSandboxResponse> {
        let snapshot = self.inventory.all().await?;
        let selected = snapshot.select_sandboxes(&request.into_inner().filter.unwrap_or_default());
        let items = selected.iter().map(|sandbox| sandbox.summary()).collect();
        Ok(Response::new(cri::ListPodSandboxResponse { items }))
    }

    async fn pod_sandbox_status(
        &self,
        request: Request<InspectRequest>,
    ) -> Reply<cri::PodSandboxStatusResponse> {
        let InspectRequest { id, verbose } = request.into_inner();
        let snapshot = if verbose {
            self.inventory.all().await?
        } else {
            self.inventory.for_sandbox(&id).await?
        };
        let sandbox = snapshot.sandbox(&id)?;
        let info = verbose.then(|| {
            let logs = self.inventory.log_directory(sandbox);
            info::of_sandbox(
                sandbox,
                snapshot.containers_of(sandbox),
                &logs.to_string_lossy(),
            )
        });
        Ok(Response::new(cri::PodSandboxStatusResponse {
            status: Some(sandbox.status()),
            info: info.unwrap_or_default(),
        }))
    }

    /// Kills the pod's containers. The pod keeps its Linux namespaces and its IP address, whereas a
    /// kubelet would recreate the sandbox.
    async fn stop_pod_sandbox(&self, request: Request<IdRequest>) -> Reply<Empty> {
        let id = request.into_inner().id;
        let snapshot = self.inventory.all().await?;
        if let Some(sandbox) = unless_deleted(snapshot.sandbox(&id), &id)? {
            for container in Vec::from_iter(snapshot.containers_of(sandbox)) {
                self.stop(container, 0).await?;
            }
        }
        Ok(Response::new(Empty {}))
    }

    async fn list_containers(
        &self,
        request: Request<cri::ListContainersRequest>,
    ) -> Reply<cri::ListContainersResponse> {
        let filter = request.into_inner().filter.unwrap_or_default();
        let snapshot = self.inventory.for_container(&filter.id).await?;
        let selected = snapshot.select_containers(&filter);
        let containers = selected.into_iter().map(Container::summary).collect();
        Ok(Response::new(cri::ListContainersResponse { containers }))
    }

    async fn container_status(
        &self,
        request: Request<InspectRequest>,
    ) -> Reply<cri::ContainerStatusResponse> {
        let InspectRequest { id, verbose } = request.into_inner();
        let snapshot = self.inventory.for_container(&id).await?;
        let container = snapshot.container(&id)?;
        let user = self.server.runtime.user(container.id()).await;
        let mut response = cri::ContainerStatusResponse {
            status: Some(container.status(user.as_ref())),
            ..Default::default()
        };
        if verbose {
            let bundle = self.server.runtime.bundle(container.id()).await;
            response.info = info::of_container(container, bundle.as_deref(), user.as_ref());
        }
        Ok(Response::new(response))
    }

    async fn stop_container(&self, request: Request<cri::StopContainerRequest>) -> Reply<Empty> {
        let request = request.into_inner();
        let snapshot = self.inventory.for_container(&request.id).await?;
        let container = unless_deleted(snapshot.container(&request.id).cloned(), &request.id)?;
        drop(snapshot);
        if let Some(container) = container {
            self.stop(&container, request.timeout_seconds).await?;
        }
        Ok(Response::new(Empty {}))
    }

    async fn container_stats(
        &self,
        request: Request<IdRequest>,
    ) -> Reply<cri::ContainerStatsResponse> {
        let container = self.running(&request.get_ref().id).await?;
        let stats = self.stats_reader.containers(vec![&container]).await.pop();
        let stats = stats.ok_or_else(|| Status::failed_precondition("the container has exited"))?;
        Ok(Response::new(cri::ContainerStatsResponse {
            stats: Some(stats),
        }))
    }

    async fn list_container_stats(
        &self,
        request: Request<cri::ListContainerStatsRequest>,
    ) -> Reply<cri::ListContainerStatsResponse> {
        let filter = request.into_inner().filter.unwrap_or_default();
        let snapshot = self.inventory.for_container(&filter.id).await?;
        let selected = snapshot.select_containers(&cri::ContainerFilter {
            id: filter.id,
            sandbox_id: filter.sandbox_id,
            labels: filter.labels,
            state: None,
        });
        let stats = self.stats_reader.containers(selected).await;
        Ok(Response::new(cri::ListContainerStatsResponse { stats }))
    }

    async fn pod_sandbox_stats(
        &self,
        request: Request<IdRequest>,
    ) -> Reply<cri::PodSandboxStatsResponse> {
        let snapshot = self.inventory.all().await?;
        let sandbox = snapshot.ready_sandbox(&request.get_ref().id)?;
        let stats = self
            .stats_reader
            .sandboxes(&snapshot, vec![sandbox])
            .await
            .pop();
        let stats = stats.ok_or_else(|| Status::not_found("the sandbox has been deleted"))?;
        Ok(Response::new(cri::PodSandboxStatsResponse {
            stats: Some(stats),
        }))
    }

    async fn list_pod_sandbox_stats(
        &self,
        request: Request<cri::ListPodSandboxStatsRequest>,
    ) -> Reply<cri::ListPodSandboxStatsResponse> {
        let filter = request.into_inner().filter.unwrap_or_default();
        let snapshot = self.inventory.all().await?;
        let selected = snapshot.select_sandboxes(&cri::SandboxFilter {
            id: filter.id,
            labels: filter.labels,
            state: None,
        });
        let stats = self.stats_reader.sandboxes(&snapshot, selected).await;
        Ok(Response::new(cri::ListPodSandboxStatsResponse { stats }))
    }

    async fn get_container_events(
        &self,
        _: Request<Empty>,
    ) -> Reply<Self::GetContainerEventsStream> {
        let events = events::subscribe(self.inventory.clone(), &self.server.transitions).await;
        events.map(Response::new)
    }

    async fn exec_sync(
        &self,
        request: Request<cri::ExecSyncRequest>,
    ) -> Reply<cri::ExecSyncResponse> {
        let request = request.into_inner();
        let container = self.running(&request.id).await?;
        let output = self.streams.exec_sync(container.id(), request).await;
        output.map(Response::new)
    }

    async fn exec(&self, request: Request<cri::ExecRequest>) -> Reply<StreamUrl> {
        let container = self.running(&request.get_ref().id).await?;
        (self.streams.exec(&container, request.into_inner())).map(Response::new)
    }

    async fn attach(&self, request: Request<cri::AttachRequest>) -> Reply<StreamUrl> {
        let container = self.running(&request.get_ref().id).await?;
        (self.streams.attach(&container, request.get_ref())).map(Response::new)
    }

    async fn port_forward(&self, request: Request<cri::PortForwardRequest>) -> Reply<StreamUrl> {
        let request = request.into_inner();
        let snapshot = self.inventory.for_sandbox(&request.id).await?;
        let sandbox = snapshot.ready_sandbox(&request.id)?;
        (self.streams.port_forward(sandbox, &request.ports)).map(Response::new)
    }
}
