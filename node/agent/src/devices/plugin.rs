//! Registers device plugins and follows their devices.

use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::names::qualified_name;
use caravel_kubelet::device_plugin::device_plugin_client::DevicePluginClient;
use caravel_kubelet::device_plugin::registration_server::{Registration, RegistrationServer};
use caravel_kubelet::device_plugin::{self as api, Announcement, Empty};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::{Device, Plugin, Resource};
use crate::context::NodeContext;
use crate::plugins::socket::{self, Failure, call};
use crate::spawn;

const VERSION: &str = "v1beta1";
const CONNECT: Duration = Duration::from_secs(10);
/// After the daemon's start, plugins have this long to register again before their resources are reported as gone.
const SETTLE: Duration = Duration::from_secs(30);
/// A resource keeps its capacity this long without its plugin, as in the kubelet.
const GRACE: Duration = Duration::from_secs(300);
const MAX_RESOURCES: usize = 256;

pub(crate) async fn connect(
    resource: &str,
    endpoint: &Path,
    versions: &[String],
) -> Result<Plugin, String> {
    check(resource, versions)?;
    let mut client = DevicePluginClient::new(socket::channel(endpoint)?);
    let end = Instant::now() + CONNECT;
    // A plugin may register a moment before it listens.
    let options = loop {
        match call(CONNECT, Empty {}, |it| client.get_device_plugin_options(it)).await {
            Err(failure) if !failure.is_final() && Instant::now() < end => {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            answer => break answer.map_err(|it| format!("failed to dial device plugin: {it}"))?,
        }
    };
    Ok(Plugin {
        resource: resource.to_owned(),
        options,
        client,
    })
}

fn check(resource: &str, versions: &[String]) -> Result<(), String> {
    // As for the API, where a quota names the resource with this prefix.
    let is_extended = resource.contains('/')
        && !resource.contains("kubernetes.io/")
        && !resource.starts_with("requests.")
        && qualified_name(&format!("requests.{resource}")).is_empty();
    if !is_extended {
        return Err(format!("the ResourceName {resource:.320?} is invalid"));
    }
    if !versions.iter().any(|it| it == VERSION) {
        return Err(format!("only the API version {VERSION} is supported"));
    }
    Ok(())
}

/// Until the plugin stops answering, or another has registered its resource.
pub(crate) async fn follow(context: &NodeContext, plugin: Plugin) {
    let following = Following(context, Arc::new(plugin));
    let resource = &following.1.resource;
    if let Err(why) = following.run().await {
        let message = format!("the device plugin of {resource} has stopped: {why}");
        (context.events).warn_node(&context.config.name, "DevicePluginStopped", message);
    }
}

/// Marks the plugin as gone when dropped.
struct Following<'a>(&'a NodeContext, Arc<Plugin>);

impl Following<'_> {
    async fn run(&self) -> Result<(), String> {
        let (devices, name) = (&self.0.devices, &self.1.resource);
        {
            let known = &mut devices.state.lock().resources;
            if known.len() >= MAX_RESOURCES && !known.contains(name) {
                return Err(format!("a node has at most {MAX_RESOURCES} such resources"));
            }
            known.insert(name.clone());
        }
        devices.state.save().await?;
        let mut client = self.1.client.clone();
        let updates = client.list_and_watch(Empty {}).await;
        let mut updates = updates.map_err(Failure::from)?.into_inner();
        let mut is_first = true;
        while let Some(update) = updates.message().await.map_err(Failure::from)? {
            let resource = Resource {
                plugin: Ok(self.1.clone()),
                devices: update.all.into_iter().map(read).collect(),
            };
            let is_current = devices.change(|all| {
                let is_current = is_first || self.own(all).is_some();
                all.extend(is_current.then(|| (name.clone(), resource)));
                is_current
            });
            if !is_current {
                return Ok(());
            }
            is_first = false;
        }
        Err("it closed the connection".into())
    }

    fn own<'a>(&self, all: &'a mut BTreeMap<String, Resource>) -> Option<&'a mut Resource> {
        let is_own = |it: &&mut Resource| it.plugin.iter().any(|it| Arc::ptr_eq(it, &self.1));
        all.get_mut(&self.1.resource).filter(is_own)
    }
}

impl Drop for Following<'_> {
    fn drop(&mut self) {
        self.0.devices.change(|all| {
            if let Some(resource) = self.own(all) {
                resource.plugin = Err(Instant::now());
            }
        });
    }
}

fn read(device: api::Device) -> (String, Device) {
    let nodes = device.topology.iter().flat_map(|it| &it.nodes);
    let read = Device {
        is_healthy: device.health == "Healthy",
        numa_nodes: nodes.map(|it| it.id).collect(),
    };
    (device.id, read)
}

struct Registrar(Arc<NodeContext>, mpsc::Sender<Plugin>);

#[tonic::async_trait]
impl Registration for Registrar {
    async fn register(&self, request: Request<Announcement>) -> Result<Response<Empty>, Status> {
        let it = request.into_inner();
        let directory = self.0.config.kubelet_dir.join("device-plugins");
        let endpoint = directory.join(it.endpoint.trim_start_matches('/'));
        match connect(&it.resource, &endpoint, &[it.version]).await {
            Ok(plugin) => drop(self.1.send(plugin).await),
            Err(why) => {
                let message = format!("a device plugin was refused: {why}");
                (self.0.events).warn_node(&self.0.config.name, "PluginRegistrationFailed", message);
                return Err(Status::unknown(why));
            }
        }
        Ok(Response::new(Empty {}))
    }
}

/// Serves `kubelet.sock`. Never returns.
pub(crate) async fn keep(context: Arc<NodeContext>) {
    let directory = context.config.kubelet_dir.join("device-plugins");
    // A plugin registers again when its own socket or the node's is removed.
    caravel_host::blocking(|| {
        for entry in std::fs::read_dir(&directory)
            .into_iter()
            .flatten()
            .flatten()
        {
            if entry.file_type().is_ok_and(|it| it.is_socket()) {
                let _ = std::fs::remove_file(entry.path());
            }
        }
    });
    let (sender, mut registered) = mpsc::channel(8);
    let routes = Routes::new(RegistrationServer::new(Registrar(context.clone(), sender)));
    let followed = async {
        let mut running = JoinSet::new();
        while let Some(plugin) = registered.recv().await {
            while running.try_join_next().is_some() {}
            let context = context.clone();
            spawn::step(&mut running, async move { follow(&context, plugin).await });
        }
    };
    let path = directory.join("kubelet.sock");
    tokio::join!(socket::serve(&path, routes), followed, expire(&context));
}

/// A resource without a plugin drops to zero, and is forgotten once no pod asks for it.
async fn expire(context: &NodeContext) {
    let devices = &context.devices;
    loop {
        tokio::time::sleep(SETTLE).await;
        let known = devices.state.lock().resources.clone();
        let forgotten = devices.change(|all| {
            for name in known {
                let (plugin, devices) = (Err(Instant::now()), BTreeMap::new());
                all.entry(name).or_insert(Resource { plugin, devices });
            }
            let expired = all.extract_if(.., |name, it| {
                let is_over = it.plugin.as_ref().is_err_and(|at| at.elapsed() > GRACE);
                // Zero is reported for one round first.
                is_over
                    && std::mem::take(&mut it.devices).is_empty()
                    && !is_requested(context, name)
            });
            Vec::from_iter(expired.map(|it| it.0))
        });
        (devices.state.lock().resources).retain(|it| !forgotten.contains(it));
        let _ = devices.state.save().await;
    }
}

fn is_requested(context: &NodeContext, resource: &str) -> bool {
    let pods = context.pods.list();
    let mut specs = pods.iter().filter_map(|it| it.pod.spec.as_ref());
    specs.any(|it| caravel_pod::resources::requests(it).contains_key(resource))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_extended_resources_are_registered() {
        for (resource, expected) in [
            ("nvidia.com/gpu", true),
            ("nvidia.com/mig-1g.5gb", true),
            ("cpu", false),
            ("kubernetes.io/gpu", false),
            ("requests.example.com/gpu", false),
            ("example.com/a/b", false),
            ("example.com/", false),
        ] {
            let checked = super::check(resource, &["v1beta1".into()]);
            assert_eq!(checked.is_ok(), expected, "{resource}");
        }
    }
}
