//! Two supervised tasks that make the node daemon restart its agent within the same process: one
//! when the node gets new certificates, and one when its IP address changes.
//!
//! Each task sends one [`Reload`] and returns. The tasks are `finite`, so returning is not a
//! failure, and `auxiliary`, so their health does not affect the node's readiness.

use std::net::IpAddr;
use std::path::PathBuf;

use caravel_auth::join::JoinToken;
use caravel_bootstrap::address::{wait_for_address_change, wait_for_second_address_change};
use caravel_bootstrap::joining::Identity;
use caravel_bootstrap::renewal::Renewal;
use caravel_supervisor::Component;
use tokio::sync::mpsc::Sender;

use super::inputs::resolve_url;

pub(super) enum Reload {
    /// Restart with these certificates and keys.
    Identity(Box<Identity>),
    /// Restart with this primary IP address.
    Address(IpAddr),
}

#[derive(Clone)]
pub(super) struct CertificateRotation {
    pub dir: PathBuf,
    pub address: IpAddr,
    pub external_ips: Vec<IpAddr>,
    pub servers: Vec<String>,
    pub token: Option<JoinToken>,
    /// The port of the node's load balancer for the API servers.
    pub balancer_port: u16,
    pub reload: Sender<Reload>,
}

impl CertificateRotation {
    pub fn renewal(&self) -> Renewal<'_> {
        Renewal {
            dir: &self.dir,
            address: self.address,
            external_ips: &self.external_ips,
            servers: &self.servers,
            token: self.token.as_ref(),
        }
    }

    pub fn component(self, identity: Identity) -> Component {
        // The rotation blocks while it generates keys and flushes files.
        let run_offloaded =
            move |rotation: Self| caravel_host::offload(rotation.run(identity.clone()));
        Component::restarting("certificate-rotation", self, run_offloaded)
            .finite()
            .auxiliary()
    }

    async fn run(self, old: Identity) {
        let renewal = self.renewal();
        let new = tokio::select! {
            // The node's DNS server and Ingress proxy have received their own certificates.
            new = Box::pin(renewal.wait_for_service_credentials(&old)) => new,
            new = Box::pin(renewal.wait_for_reload(&old, self.balancer_port)) => new,
        };
        _ = self.reload.send(Reload::Identity(Box::new(new))).await;
    }
}

#[derive(Clone)]
pub(super) struct AddressWatch {
    pub address: IpAddr,
    pub second_ip: Option<IpAddr>,
    /// Whether `address` was detected rather than configured. Only a detected address is watched.
    pub detects_address: bool,
    /// Whether `second_ip`, a dual-stack node's address of the other IP family, was detected.
    pub detects_second_ip: bool,
    /// The address with which the process started. The node returns to it if it is detected again.
    pub initial_address: IpAddr,
    pub interface: Option<String>,
    /// The URL of a server. The node's address is detected as the source address of the route to
    /// that server.
    pub server_url: Option<String>,
    pub reload: Sender<Reload>,
}

impl AddressWatch {
    pub fn component(self) -> Component {
        Component::restarting("node-address", self, Self::run)
            .finite()
            .auxiliary()
    }

    async fn run(self) {
        // The DNS lookup may block.
        let server_address =
            || caravel_host::blocking(|| self.server_url.as_deref().and_then(resolve_url));
        let address_changed = wait_for_address_change(
            self.address,
            self.initial_address,
            self.interface.as_deref(),
            server_address,
        );
        let address = tokio::select! {
            // If only the second IP has changed, the agent restarts with the same primary address.
            () = wait_for_second_address_change(self.address, self.second_ip), if self.detects_second_ip => self.address,
            address = address_changed, if self.detects_address => address,
            // Both addresses are configured, so there is nothing to watch.
            else => return,
        };
        _ = self.reload.send(Reload::Address(address)).await;
    }
}
