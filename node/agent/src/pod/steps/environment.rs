//! Resolves a container's environment variables from ConfigMaps, Secrets, Services and the downward
//! API.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_node_state::connectivity::Connectivity;
use k8s_openapi::api::core::v1::{Container, Pod, Service};
use kube::runtime::reflector::Store;
use tokio::sync::watch;

use crate::container::env::{EnvError, Environment, environment};
use crate::container::node_info::NodeInfo;
use crate::objects::cache::{FetchError, ObjectCache};

const SERVICES_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(crate) enum EnvironmentError {
    #[error("services have not yet been read at least once, cannot construct envvars")]
    ServicesUnknown,
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Reference(#[from] EnvError),
}

#[derive(Clone)]
pub(crate) struct Environments {
    node: NodeInfo,
    objects: Arc<ObjectCache>,
    services: Store<Service>,
    /// Whether the Services have been listed. A container that started before then would lack the
    /// Services' environment variables.
    services_known: watch::Receiver<bool>,
    connectivity: Connectivity,
}

impl Environments {
    pub fn new(
        node: NodeInfo,
        objects: Arc<ObjectCache>,
        services: Store<Service>,
        services_known: watch::Receiver<bool>,
        connectivity: Connectivity,
    ) -> Self {
        Self {
            node,
            objects,
            services,
            services_known,
            connectivity,
        }
    }

    pub async fn of_container(
        &self,
        pod: &Pod,
        container: &Container,
        ips: &[IpAddr],
        volumes: &BTreeMap<String, PathBuf>,
    ) -> Result<Environment, EnvironmentError> {
        // A standalone node runs static pods without an API server, so it cannot wait for the
        // Services.
        if !self.connectivity.is_standalone() {
            let mut known = self.services_known.clone();
            let listed =
                tokio::time::timeout(SERVICES_TIMEOUT, known.wait_for(|is_known| *is_known));
            if !matches!(listed.await, Ok(Ok(_))) {
                return Err(EnvironmentError::ServicesUnknown);
            }
        }
        let objects = self.objects.of_environment(pod, container).await?;
        let downward_api_values = self.node.facts(ips);
        let resolve = || {
            environment(
                pod,
                container,
                (&objects, volumes),
                &self.services.state(),
                &downward_api_values,
            )
        };
        Ok(caravel_host::blocking(resolve)?)
    }
}
