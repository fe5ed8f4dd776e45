//! The components that make the daemon start a new agent in its process: with new certificates, or at a new address.

use std::net::IpAddr;
use std::path::PathBuf;

use caravel_auth::join::JoinToken;
use caravel_bootstrap::address::{moved, second_moved};
use caravel_bootstrap::joining::Identity;
use caravel_bootstrap::renewal::Renewal;
use caravel_supervisor::Component;
use tokio::sync::mpsc::Sender;

use super::inputs::socket_of;

pub(super) enum Reload {
    Identity(Box<Identity>),
    Address(IpAddr),
}

#[derive(Clone)]
pub(super) struct CertificateRotation {
    pub dir: PathBuf,
    pub address: IpAddr,
    pub external_ips: Vec<IpAddr>,
    pub servers: Vec<String>,
    pub token: Option<JoinToken>,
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
        let run = move |rotation: Self| caravel_host::offload(rotation.run(identity.clone()));
        Component::restarting("certificate-rotation", self, run)
            .finite()
            .auxiliary()
    }

    async fn run(self, old: Identity) {
        let renewal = self.renewal();
        let new = tokio::select! {
            new = Box::pin(renewal.when_services_are_signed(&old)) => new,
            new = Box::pin(renewal.when_outdated(&old, self.balancer_port)) => new,
        };
        _ = self.reload.send(Reload::Identity(Box::new(new))).await;
    }
}

#[derive(Clone)]
pub(super) struct AddressWatch {
    pub address: IpAddr,
    pub second_ip: Option<IpAddr>,
    /// Whether each address was detected rather than configured. Only detected ones are watched.
    pub detects_address: bool,
    pub detects_second_ip: bool,
    /// The address with which the process started.
    pub first: IpAddr,
    pub interface: Option<String>,
    /// The URL of the server whose route selects the address.
    pub route: Option<String>,
    pub reload: Sender<Reload>,
}

impl AddressWatch {
    pub fn component(self) -> Component {
        Component::restarting("node-address", self, Self::run)
            .finite()
            .auxiliary()
    }

    async fn run(self) {
        // This may resolve a name.
        let towards = || caravel_host::blocking(|| self.route.as_deref().and_then(socket_of));
        let moved = moved(self.address, self.first, self.interface.as_deref(), towards);
        let address = tokio::select! {
            () = second_moved(self.address, self.second_ip), if self.detects_second_ip => self.address,
            address = moved, if self.detects_address => address,
            else => return,
        };
        _ = self.reload.send(Reload::Address(address)).await;
    }
}
