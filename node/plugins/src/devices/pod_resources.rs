//! Serves the kubelet's PodResources API, through which monitoring agents such as NVIDIA's DCGM
//! exporter learn which container has which device.

use caravel_api::ObjectMetaExt;
use caravel_kubelet::pod_resources::devices::{NumaNode, Topology};
use caravel_kubelet::pod_resources::pod_resources_lister_server::{
    PodResourcesLister, PodResourcesListerServer,
};
use caravel_kubelet::pod_resources::{
    Allocatable, Container, Devices as ContainerDevices, Empty, Name, OnePod, Pod, Pods,
};
use caravel_node_state::pods::PodView;
use caravel_supervisor::Component;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::{Device, Devices};
use crate::socket::{self, ServeError};

struct Lister {
    /// The node's device manager.
    manager: Devices,
}

impl Devices {
    /// Returns the supervised task that serves the PodResources API on its Unix socket.
    pub fn pod_resources_component(&self) -> Component {
        Component::restarting("pod-resources", self.clone(), serve).auxiliary()
    }
}

async fn serve(devices: Devices) -> Result<(), ServeError> {
    let path = devices
        .settings
        .kubelet_dir
        .join("pod-resources/kubelet.sock");
    let routes = Routes::new(PodResourcesListerServer::new(Lister { manager: devices }));
    socket::serve(path, routes).await
}

fn describe_device(resource: &str, id: &str, device: Option<&Device>) -> ContainerDevices {
    let nodes = device.iter().flat_map(|device| &device.numa_nodes);
    let nodes = Vec::from_iter(nodes.map(|&id| NumaNode { id }));
    ContainerDevices {
        resource: resource.to_owned(),
        ids: vec![id.to_owned()],
        topology: (!nodes.is_empty()).then_some(Topology { nodes }),
    }
}

impl Lister {
    fn describe_pod(&self, view: &PodView) -> Pod {
        let mut allocations = self.manager.state.lock().allocations.clone();
        allocations.retain(|allocation| allocation.pod == view.uid);
        // The resources are the devices that plugins advertise.
        let resources = self.manager.resources.lock();
        let describe_container = |container: &k8s_openapi::api::core::v1::Container| {
            let name = container.name.clone();
            let mut devices = Vec::new();
            for allocation in allocations
                .iter()
                .filter(|allocation| allocation.container == name)
            {
                let resource = resources.get(&allocation.resource);
                for id in &allocation.ids {
                    let device = resource.and_then(|resource| resource.devices.get(id));
                    devices.push(describe_device(&allocation.resource, id, device));
                }
            }
            // These are the devices of ResourceClaims.
            let claims = self.manager.dra.of_container(&view.pod, container);
            let claims = claims.unwrap_or_default();
            Container {
                name,
                devices,
                claims,
            }
        };
        // List the main containers and the sidecars.
        let containers = view
            .pod
            .spec
            .iter()
            .flat_map(caravel_pod::spec::long_running);
        Pod {
            name: view.pod.metadata.name().to_owned(),
            namespace: view.pod.metadata.namespace().to_owned(),
            containers: containers.map(describe_container).collect(),
        }
    }
}

#[tonic::async_trait]
impl PodResourcesLister for Lister {
    async fn list(&self, _: Request<Empty>) -> Result<Response<Pods>, Status> {
        let mut views = self.manager.pods.list();
        views.retain(|view| !caravel_pod::status::is_terminal(&view.pod));
        let all = views.iter().map(|view| self.describe_pod(view)).collect();
        Ok(Response::new(Pods { all }))
    }

    async fn get_allocatable_resources(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<Allocatable>, Status> {
        let mut devices = Vec::new();
        for (name, resource) in self.manager.resources.lock().iter() {
            devices.extend(
                resource
                    .healthy()
                    .map(|(id, device)| describe_device(name, id, Some(device))),
            );
        }
        Ok(Response::new(Allocatable { devices }))
    }

    async fn get(&self, request: Request<Name>) -> Result<Response<OnePod>, Status> {
        let Name { name, namespace } = request.into_inner();
        let missing = || Status::unknown(format!("pod {name} in namespace {namespace} not found"));
        let view = self
            .manager
            .pods
            .get(&namespace, &name)
            .ok_or_else(missing)?;
        let pod = Some(self.describe_pod(&view));
        Ok(Response::new(OnePod { pod }))
    }
}
