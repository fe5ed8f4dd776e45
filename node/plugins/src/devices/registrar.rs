//! Serves `device-plugins/kubelet.sock`, on which device plugins register. It extends `Devices`,
//! the node's device plugin manager.

use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::pin::pin;

use caravel_kubelet::device_plugin::registration_server::{Registration, RegistrationServer};
use caravel_kubelet::device_plugin::{Announcement, Empty};
use caravel_supervisor::Component;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::{Devices, Plugin, plugin};
use crate::socket::{self, ServeError};

const DIRECTORY: &str = "device-plugins";

impl Devices {
    /// Returns the supervised task that accepts registrations and watches the plugins' devices.
    /// Every start of the task makes the plugins register again. The task is *auxiliary*: its
    /// health does not affect the node's readiness.
    pub fn registration_component(&self) -> Component {
        Component::restarting("device-plugins", self.clone(), run).auxiliary()
    }
}

async fn run(devices: Devices) -> Result<(), ServeError> {
    let directory = devices.settings.kubelet_dir.join(DIRECTORY);
    caravel_host::blocking(|| remove_sockets(&directory));
    let (sender, mut registered) = mpsc::channel(8);
    let registrar = Registrar {
        devices: devices.clone(),
        registered: sender,
    };
    let routes = Routes::new(RegistrationServer::new(registrar));
    let mut server = pin!(socket::serve(directory.join("kubelet.sock"), routes));
    let mut watches = FuturesUnordered::new();
    loop {
        tokio::select! {
            result = &mut server => return result,
            Some(plugin) = registered.recv() => watches.push(plugin::watch(&devices, plugin)),
            Some(()) = watches.next() => {}
        }
    }
}

/// Removes the old sockets. A plugin notices that its own socket or `kubelet.sock` is gone, and
/// registers again.
fn remove_sockets(directory: &Path) {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return;
    };
    for entry in entries.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

struct Registrar {
    devices: Devices,
    registered: mpsc::Sender<Plugin>,
}

#[tonic::async_trait]
impl Registration for Registrar {
    async fn register(&self, request: Request<Announcement>) -> Result<Response<Empty>, Status> {
        let request = request.into_inner();
        let Devices {
            settings, events, ..
        } = &self.devices;
        let directory = settings.kubelet_dir.join(DIRECTORY);
        let endpoint = directory.join(request.endpoint.trim_start_matches('/'));
        match plugin::connect(&request.resource, &endpoint, &[request.version]).await {
            Ok(plugin) => {
                // This fails only if `run` has ended.
                let _ = self.registered.send(plugin).await;
            }
            Err(error) => {
                let message = format!("a device plugin was refused: {error}");
                events.warn_node(&settings.node_name, "PluginRegistrationFailed", message);
                return Err(Status::unknown(error.to_string()));
            }
        }
        Ok(Response::new(Empty {}))
    }
}
