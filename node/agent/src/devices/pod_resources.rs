//! The socket on which exporters such as DCGM's learn which container has which device.

use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_kubelet::pod_resources::devices::{NumaNode, Topology};
use caravel_kubelet::pod_resources::pod_resources_lister_server::{
    PodResourcesLister, PodResourcesListerServer,
};
use caravel_kubelet::pod_resources::{
    Allocatable, Container, Devices, Empty, Name, OnePod, Pod, Pods,
};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::Device;
use crate::PodView;
use crate::context::NodeContext;
use crate::plugins::socket;

struct Lister(Arc<NodeContext>);

pub(crate) async fn serve(context: Arc<NodeContext>) {
    let path = context
        .config
        .kubelet_dir
        .join("pod-resources/kubelet.sock");
    let routes = Routes::new(PodResourcesListerServer::new(Lister(context)));
    socket::serve(&path, routes).await;
}

fn describe(resource: &str, id: &str, device: Option<&Device>) -> Devices {
    let nodes = device.iter().flat_map(|it| &it.numa_nodes);
    let nodes = Vec::from_iter(nodes.map(|&id| NumaNode { id }));
    Devices {
        resource: resource.to_owned(),
        ids: vec![id.to_owned()],
        topology: (!nodes.is_empty()).then_some(Topology { nodes }),
    }
}

impl Lister {
    fn pod(&self, view: &PodView) -> Pod {
        let mut allocations = self.0.devices.state.lock().allocations.clone();
        allocations.retain(|it| it.pod == view.uid);
        let resources = self.0.devices.resources.lock();
        let container = |container: &k8s_openapi::api::core::v1::Container| {
            let name = container.name.clone();
            let mut devices = Vec::new();
            for it in allocations.iter().filter(|it| it.container == name) {
                let device = |id| resources.get(&it.resource)?.devices.get(id);
                devices.extend((it.ids.iter()).map(|id| describe(&it.resource, id, device(id))));
            }
            let claims = self.0.dra.of_container(&view.pod, container);
            let claims = claims.unwrap_or_default();
            Container {
                name,
                devices,
                claims,
            }
        };
        let containers = view
            .pod
            .spec
            .iter()
            .flat_map(caravel_pod::spec::long_running);
        Pod {
            name: view.pod.metadata.name().to_owned(),
            namespace: view.pod.metadata.namespace().to_owned(),
            containers: containers.map(container).collect(),
        }
    }
}

#[tonic::async_trait]
impl PodResourcesLister for Lister {
    async fn list(&self, _: Request<Empty>) -> Result<Response<Pods>, Status> {
        let mut views = self.0.pods.list();
        views.retain(|it| !caravel_pod::status::is_terminal(&it.pod));
        let all = views.iter().map(|it| self.pod(it)).collect();
        Ok(Response::new(Pods { all }))
    }

    async fn get_allocatable_resources(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<Allocatable>, Status> {
        let mut devices = Vec::new();
        for (name, resource) in self.0.devices.resources.lock().iter() {
            devices.extend((resource.healthy()).map(|(id, it)| describe(name, id, Some(it))));
        }
        Ok(Response::new(Allocatable { devices }))
    }

    async fn get(&self, request: Request<Name>) -> Result<Response<OnePod>, Status> {
        let Name { name, namespace } = request.into_inner();
        let missing = || Status::unknown(format!("pod {name} in namespace {namespace} not found"));
        let view = self.0.pods.get(&namespace, &name).ok_or_else(missing)?;
        let pod = Some(self.pod(&view));
        Ok(Response::new(OnePod { pod }))
    }
}
