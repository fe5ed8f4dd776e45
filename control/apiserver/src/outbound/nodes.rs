//! Looks up a node's address by its name, and builds the error for a node that cannot be reached.

use super::kubelet::{self, KubeletError};
use caravel_api::{ApiError, Kind, ObjectName};
use caravel_store::{Snapshot, Store};
use caravel_tunnel::Dialer;
use k8s_openapi::api::core::v1::Node;
use std::net::IpAddr;
use std::sync::Arc;

/// Finds the addresses of nodes, and connects to their kubelet API.
#[derive(Clone)]
pub(crate) struct Nodes {
    pub store: Store,
    pub dialer: Dialer,
    pub cluster_cidr: Option<caravel_net::Cidrs>,
}

impl Nodes {
    pub(crate) fn address(&self, name: &str) -> Result<caravel_tunnel::Node, ApiError> {
        let found = self
            .store
            .snapshot()
            .get::<Node>(&ObjectName::cluster(name))
            .map_err(ApiError::internal)?;
        let found = found.ok_or_else(|| ApiError::not_found(Node::resource_type(), name))?;
        kubelet::target(&found).map_err(|error| self.unreachable(name, &error))
    }

    /// The dialer for `insecureSkipTLSVerifyBackend`, which accepts any certificate. A node reports
    /// its own address, and could give the address of the API server itself or of a cloud's
    /// metadata service. So the certificate is still verified if the address is a host name, or is
    /// loopback, unspecified or link-local.
    pub(crate) fn unverified_dialer(&self, node: &caravel_tunnel::Node) -> Dialer {
        if !node.host.parse::<IpAddr>().is_ok_and(is_routable) {
            return self.dialer.clone();
        }
        let verifier = caravel_tls::AnyCertificate(Arc::new(caravel_tls::provider()));
        self.dialer.with_verifier(Arc::new(verifier))
    }

    pub(crate) fn unreachable(&self, name: &str, error: &KubeletError) -> ApiError {
        if matches!(error, KubeletError::NoAddress) {
            return ApiError::bad_request(error.to_string());
        }
        let mut message = format!("{DIAL_ERROR}{error}");
        if caravel_tls::tls_cause(error).is_some() && is_stock_kubelet(&self.store.snapshot(), name)
        {
            message += &format!(
                ". Node {name} is a stock kubelet, and needs a serving certificate from the cluster: approve its request \
                 (`kubectl get csr`, then `kubectl certificate approve NAME`). If no request is pending, set \
                 `serverTLSBootstrap: true` in its configuration first"
            );
        }
        ApiError::internal(message)
    }
}

/// Upstream's prefix for a failed connection to a node. `caravel doctor` searches errors for it.
pub const DIAL_ERROR: &str = "error dialing backend: ";

/// Whether a Node of this name exists and runs Kubernetes' own kubelet instead of Caravel.
#[must_use]
pub fn is_stock_kubelet(snapshot: &Snapshot, name: &str) -> bool {
    let node = snapshot.get::<Node>(&ObjectName::cluster(name));
    matches!(node, Ok(Some(node)) if !caravel_net::node::is_caravel(&node))
}

fn is_routable(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(address.is_loopback() || address.is_unspecified() || is_link_local)
}

#[cfg(test)]
mod tests {
    #[test]
    fn loopback_unspecified_and_link_local_addresses_are_not_routable() {
        let local = "127.0.0.1 ::1 ::ffff:127.0.0.2 0.0.0.0 169.254.0.1 fe80::1";
        for (addresses, expected) in [("192.0.2.1 fd00::1", true), (local, false)] {
            for address in addresses.split(' ') {
                assert_eq!(
                    super::is_routable(address.parse().unwrap()),
                    expected,
                    "{address}"
                );
            }
        }
    }
}
