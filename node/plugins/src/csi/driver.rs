//! Registers CSI drivers, and finds them by name. `Csi` holds the node's CSI state, including the
//! list of registered drivers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_kubelet::csi::Empty;
use caravel_kubelet::csi::node_client::NodeClient;

use super::client::{Driver, TIMEOUT};
use super::error::CsiError;
use super::{Csi, node_info};
use crate::registration::{RegistrationError, check_driver_name};
use crate::socket::{call, channel};

/// How long to wait for a driver to register, which takes a moment after the driver or this daemon
/// restarts.
const REGISTRATION_WAIT: Duration = Duration::from_secs(5);

/// Deregisters the driver when dropped.
pub(crate) struct Registered<'a>(&'a Csi, Arc<Driver>);

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.0
            .drivers
            .send_modify(|all| all.retain(|driver| !Arc::ptr_eq(driver, &self.1)));
    }
}

pub(crate) async fn register<'a>(
    csi: &'a Csi,
    name: &str,
    endpoint: &Path,
    versions: &[String],
) -> Result<Registered<'a>, RegistrationError> {
    check_driver_name("CSI", name)?;
    if !(versions.iter()).any(|version| version.trim_start_matches('v').starts_with("1.")) {
        return Err(RegistrationError::CsiVersion(name.to_owned()));
    }
    let channel = channel(endpoint)?;
    let mut client = NodeClient::new(channel.clone());
    let info = call(TIMEOUT, Empty {}, |request| client.node_get_info(request)).await?;
    if !(1..=256).contains(&info.node_id.len()) {
        return Err(RegistrationError::NodeId(name.to_owned()));
    }
    let driver = Arc::new(Driver {
        name: name.to_owned(),
        node_id: info.node_id,
        topology: info.topology.unwrap_or_default().segments,
        max_volumes: info.max_volumes.into(),
        channel,
    });
    csi.drivers.send_modify(|all| all.push(driver.clone()));
    let registered = Registered(csi, driver);
    // Publish the driver in the API. On an error, dropping `registered` deregisters it.
    node_info::add(csi, &registered.1).await?;
    tracing::info!(driver = name, "CSI driver registered");
    Ok(registered)
}

/// Returns the latest registration of the driver `name`, and waits briefly if there is none.
pub(super) async fn find(csi: &Csi, name: &str) -> Result<Arc<Driver>, CsiError> {
    let named = |all: &Vec<Arc<Driver>>| all.iter().rfind(|driver| driver.name == name).cloned();
    let mut drivers = csi.drivers.subscribe();
    let _ = tokio::time::timeout(
        REGISTRATION_WAIT,
        drivers.wait_for(|all| named(all).is_some()),
    )
    .await;
    let found = named(&drivers.borrow());
    found.ok_or_else(|| CsiError::NotRegistered(name.to_owned()))
}
