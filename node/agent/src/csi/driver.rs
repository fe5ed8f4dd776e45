//! Registers CSI drivers, and finds them by name.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_kubelet::csi::Empty;
use caravel_kubelet::csi::node_client::NodeClient;

use super::client::{Driver, TIMEOUT};
use super::node_info;
use crate::context::NodeContext;
use crate::plugins::is_driver_name;
use crate::plugins::socket::{call, channel};

/// After a restart of the daemon or the driver, registration takes a moment.
const REGISTRATION: Duration = Duration::from_secs(5);

/// Deregisters the driver when dropped.
pub(crate) struct Registered<'a>(&'a NodeContext, Arc<Driver>);

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        (self.0.csi.drivers).send_modify(|all| all.retain(|it| !Arc::ptr_eq(it, &self.1)));
    }
}

pub(crate) async fn register<'a>(
    context: &'a NodeContext,
    name: &str,
    endpoint: &Path,
    versions: &[String],
) -> Result<Registered<'a>, String> {
    if !is_driver_name(name) {
        return Err(format!("{name:.70?} is not a valid name of a CSI driver"));
    }
    if !(versions.iter()).any(|it| it.trim_start_matches('v').starts_with("1.")) {
        return Err(format!("CSI driver {name} does not support CSI 1.x"));
    }
    let channel = channel(endpoint)?;
    let mut client = NodeClient::new(channel.clone());
    let info = call(TIMEOUT, Empty {}, |it| client.node_get_info(it)).await?;
    if !(1..=256).contains(&info.node_id.len()) {
        return Err(format!("CSI driver {name} has no valid node ID"));
    }
    let driver = Arc::new(Driver {
        name: name.to_owned(),
        node_id: info.node_id,
        topology: info.topology.unwrap_or_default().segments,
        max_volumes: info.max_volumes.into(),
        channel,
    });
    (context.csi.drivers).send_modify(|all| all.push(driver.clone()));
    let registered = Registered(context, driver);
    node_info::add(context, &registered.1).await?;
    tracing::info!(driver = name, "CSI driver registered");
    Ok(registered)
}

pub(super) async fn find(context: &NodeContext, name: &str) -> Result<Arc<Driver>, String> {
    let named = |all: &Vec<Arc<Driver>>| all.iter().rfind(|it| it.name == name).cloned();
    let mut drivers = context.csi.drivers.subscribe();
    let _ = tokio::time::timeout(REGISTRATION, drivers.wait_for(|it| named(it).is_some())).await;
    let found = named(&drivers.borrow());
    found.ok_or_else(|| {
        format!("driver name {name} not found in the list of registered CSI drivers")
    })
}
