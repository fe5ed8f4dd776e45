//! Tests that a device plugin registers again after the supervised task (the *component*) that
//! watched the plugin has panicked and been restarted.
//!
//! A plugin can be found in two ways. The *watcher* discovers its socket in `plugins_registry`, or
//! the plugin itself calls the *registrar*, which listens on `device-plugins/kubelet.sock`.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_kubelet::device_plugin::device_plugin_server::{DevicePlugin, DevicePluginServer};
use caravel_kubelet::device_plugin::registration_client::RegistrationClient;
use caravel_kubelet::device_plugin::{self as api, Empty};
use caravel_kubelet::registration::registration_server::{Registration, RegistrationServer};
use caravel_kubelet::registration::{self, Info, Outcome};
use caravel_node_state::api::Api;
use caravel_node_state::connector::{Connector, Transport};
use caravel_node_state::events::Events;
use caravel_node_state::pods::Pods;
use caravel_supervisor::{Component, Statuses, supervise};
use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status};

use crate::{Csi, Devices, Dra, PluginWatcher, Settings};

const RESOURCE: &str = "example.com/gpu";
const POLL: Duration = Duration::from_millis(10);

type Reply<T> = Result<Response<T>, Status>;

/// An API server that never responds.
struct NoServer;

#[tonic::async_trait]
impl Connector for NoServer {
    async fn connect(&self, _: Transport) -> Result<kube::Client, caravel_client::ConnectError> {
        type Never = Result<http::Response<kube::client::Body>, Infallible>;
        let service = tower::service_fn(|_| std::future::pending::<Never>());
        Ok(kube::Client::new(service, "default"))
    }

    fn has_several_servers(&self) -> bool {
        false
    }
}

/// A device plugin with one healthy device.
struct Plugin;

#[tonic::async_trait]
impl Registration for Plugin {
    async fn get_info(&self, _: Request<registration::Empty>) -> Reply<Info> {
        Ok(Response::new(Info {
            kind: "DevicePlugin".into(),
            name: RESOURCE.into(),
            endpoint: String::new(),
            versions: vec!["v1beta1".into()],
        }))
    }

    async fn notify_registration_status(&self, _: Request<Outcome>) -> Reply<registration::Empty> {
        Ok(Response::new(registration::Empty {}))
    }
}

#[tonic::async_trait]
impl DevicePlugin for Plugin {
    type ListAndWatchStream = BoxStream<'static, Result<api::Devices, Status>>;

    async fn get_device_plugin_options(&self, _: Request<Empty>) -> Reply<api::Options> {
        Ok(Response::new(api::Options::default()))
    }

    async fn list_and_watch(&self, _: Request<Empty>) -> Reply<Self::ListAndWatchStream> {
        let all = vec![api::Device {
            id: "0".into(),
            health: "Healthy".into(),
            topology: None,
        }];
        let updates = stream::iter([Ok(api::Devices { all })]).chain(stream::pending());
        Ok(Response::new(updates.boxed()))
    }

    async fn get_preferred_allocation(&self, _: Request<api::Choices>) -> Reply<api::Selections> {
        Err(Status::unimplemented(""))
    }

    async fn allocate(&self, _: Request<api::Selections>) -> Reply<api::Allocations> {
        Err(Status::unimplemented(""))
    }

    async fn pre_start_container(&self, _: Request<api::Selection>) -> Reply<Empty> {
        Err(Status::unimplemented(""))
    }
}

/// Serves the plugin until its socket is removed.
async fn serve(directory: &Path) {
    std::fs::create_dir_all(directory).unwrap();
    let socket = directory.join("gpu.sock");
    let server = Server::builder()
        .add_service(RegistrationServer::new(Plugin))
        .add_service(DevicePluginServer::new(Plugin))
        .serve_with_incoming(UnixListenerStream::new(
            UnixListener::bind(&socket).unwrap(),
        ));
    let removed = async {
        while socket.exists() {
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::select! {
        result = server => result.unwrap(),
        () = removed => {}
    }
}

async fn register(directory: &Path) {
    let endpoint = Endpoint::from_shared(format!("unix://{}/kubelet.sock", directory.display()));
    let mut client = RegistrationClient::new(endpoint.unwrap().connect_lazy());
    let request = api::Announcement {
        version: "v1beta1".into(),
        endpoint: "gpu.sock".into(),
        resource: RESOURCE.into(),
    };
    while client.register(request.clone()).await.is_err() {
        tokio::time::sleep(POLL).await;
    }
}

async fn open(directory: &Path) -> PluginWatcher {
    let settings = Settings {
        node_name: "node".into(),
        boot_id: "boot".into(),
        data_dir: directory.into(),
        kubelet_dir: directory.into(),
        cgroup_parent: String::new(),
    };
    let api = Api::connect(Arc::new(NoServer), Transport::Multiplexed).await;
    let (events, _) = Events::new();
    let dra = Dra::open(&settings, api.clone(), events.clone()).unwrap();
    let devices = Devices::open(&settings, events.clone(), Pods::default(), dra.clone()).unwrap();
    let csi = Csi::open(
        &settings,
        api,
        events.clone(),
        Pods::default(),
        Default::default(),
        std::sync::Arc::new(caravel_volumes::KernelMounter),
    )
    .unwrap();
    PluginWatcher {
        settings,
        events,
        csi,
        devices,
        dra,
    }
}

/// Runs `component` and `plugin`, and makes the component panic. Checks that the plugin's device
/// stops being allocatable, and then becomes allocatable again.
async fn assert_recovers(
    component: Component,
    devices: &Devices,
    plugin: impl Future<Output = ()>,
) {
    let name = component.name();
    let statuses = Statuses::default();
    // A resource's counts are `[capacity, allocatable]`.
    let wait_for_allocatable = async |count: usize| {
        let mut counts = devices.counts();
        counts
            .wait_for(|counts| counts.get(RESOURCE) == Some(&[1, count]))
            .await
            .unwrap();
    };
    let scenario = async {
        wait_for_allocatable(1).await;
        assert!(statuses.inject_panic(name));
        wait_for_allocatable(0).await;
        assert_eq!(statuses.unready(), None);
        wait_for_allocatable(1).await;
    };
    tokio::select! {
        result = tokio::time::timeout(Duration::from_secs(120), scenario) => result.unwrap(),
        result = supervise(vec![component], &statuses, Default::default()) => panic!("{result:?}"),
        () = plugin => panic!("the plugin has stopped"),
    }
}

#[tokio::test]
async fn a_restarted_watcher_finds_its_plugins_again() {
    let root = tempfile::tempdir().unwrap();
    let watcher = open(root.path()).await;
    let devices = watcher.devices.clone();
    let directory = root.path().join("plugins_registry");
    assert_recovers(watcher.component(), &devices, Box::pin(serve(&directory))).await;
}

#[tokio::test]
async fn a_restarted_registrar_makes_its_plugins_register_again() {
    let root = tempfile::tempdir().unwrap();
    let devices = open(root.path()).await.devices;
    let directory = root.path().join("device-plugins");
    // Like a real plugin, register again whenever the restarted registrar removes the socket.
    let plugin = async {
        loop {
            let registered = async {
                register(&directory).await;
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = serve(&directory) => {}
                () = registered => {}
            }
        }
    };
    assert_recovers(devices.registration_component(), &devices, Box::pin(plugin)).await;
}
