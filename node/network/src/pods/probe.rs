//! Tests the pod network from two temporary network namespaces that are attached to the bridge like
//! pods: DNS, the API load balancer, and pod-to-pod traffic.
//!
//! A TCP check only connects. The kernel completes the handshake by itself, so the result does not
//! depend on how busy the machine is, nor on an API server.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::time::Duration;

use caravel_net::Family;
use caravel_net::node::DNS_PORT;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::kernel::netns;
use crate::pods::{NetworkError, PodNetwork, io_error};

/// Several attempts allow for a lost packet, which TCP and ARP both resend after a second.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const ATTEMPTS: u32 = 3;
/// The names that the two namespaces use in place of pod UIDs.
const PROBE_UIDS: [&str; 2] = ["probe0", "probe1"];

#[derive(Clone, Debug)]
pub struct Targets {
    /// The address of cluster DNS. It is `None` if an add-on serves DNS. The node is not Ready
    /// before this probe succeeds, so waiting for the add-on would keep its pods from starting.
    pub dns: Option<IpAddr>,
    /// A name that cluster DNS resolves without forwarding.
    pub name: String,
    pub api: SocketAddr,
}

/// The targets that a probe of the pod network reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeResults {
    /// Cluster DNS answered over UDP. Any response counts, even an error: the DNS server may lack
    /// an API server, which is not the fault of the host's network.
    pub dns: bool,
    pub api: bool,
    /// One of the two namespaces reached the other, which requires the host to forward packets.
    pub neighbour: bool,
}

impl ProbeResults {
    pub const ALL: Self = Self {
        dns: true,
        api: true,
        neighbour: true,
    };
}

impl Targets {
    /// Probes DNS and the API load balancer from the calling thread's network namespace.
    /// `neighbour` is not probed, and is reported as true.
    pub async fn reach(&self) -> ProbeResults {
        let (dns, api) = tokio::join!(self.resolves(), connects(self.api));
        ProbeResults {
            dns,
            api,
            neighbour: true,
        }
    }

    /// Whether DNS answers a UDP query from the calling thread's network namespace. Returns true
    /// if there is no DNS address to probe.
    pub async fn resolves(&self) -> bool {
        let Some(dns) = self.dns else {
            return true;
        };
        // A DNS query for the A record of `name`: the header, the labels, then type and class.
        let mut query = b"\xca\x7e\x01\0\0\x01\0\0\0\0\0\0".to_vec();
        for label in self.name.split_terminator('.') {
            query.push(label.len() as u8);
            query.extend(label.bytes());
        }
        query.extend(b"\0\0\x01\0\x01");
        let exchange = async {
            let socket = UdpSocket::bind((Family::of(dns).unspecified(), 0)).await?;
            socket.connect((dns, DNS_PORT)).await?;
            for _ in 0..ATTEMPTS {
                socket.send(&query).await?;
                if let Ok(received) = timeout(ATTEMPT_TIMEOUT, socket.recv(&mut [0; 512])).await {
                    return received;
                }
            }
            Err(io::Error::from(io::ErrorKind::TimedOut))
        };
        exchange.await.is_ok()
    }
}

async fn connects(address: SocketAddr) -> bool {
    matches!(
        timeout(
            ATTEMPT_TIMEOUT * ATTEMPTS,
            caravel_host::net::connect(address)
        )
        .await,
        Ok(Ok(_))
    )
}

impl PodNetwork {
    /// Runs the probe. Returns `None` if the pod range has no spare addresses. Calls must not
    /// overlap.
    pub async fn probe(&self, targets: &Targets) -> Result<Option<ProbeResults>, NetworkError> {
        let Some(ips) = self.ipam.lock().await.reserve() else {
            return Ok(None);
        };
        let create = async || {
            netns::create()
                .await
                .map_err(io_error("create a network namespace"))
        };
        let namespaces = [create().await?, create().await?];
        let paths = namespaces
            .each_ref()
            .map(|file| PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd())));
        let reached = self.probe_from(&paths, ips, targets.clone()).await;
        for name in PROBE_UIDS {
            self.disconnect(name).await?;
        }
        self.ipam.lock().await.unreserve();
        reached.map(Some)
    }

    async fn probe_from(
        &self,
        namespaces: &[PathBuf; 2],
        ips: [IpAddr; 2],
        targets: Targets,
    ) -> Result<ProbeResults, NetworkError> {
        for ((name, namespace), ip) in PROBE_UIDS.into_iter().zip(namespaces).zip(ips) {
            // A killed daemon may have left the veth behind.
            self.disconnect(name).await?;
            self.connect(namespace, name, ip).await?;
        }
        // Send from the listener's namespace first. The host may still map this IP to the MAC
        // address from the previous probe. A packet from the namespace updates that mapping.
        let first = netns::within(&namespaces[0], move || async move {
            let listener = std::net::TcpListener::bind((ips[0], 0))?;
            Ok((targets.reach().await, listener.local_addr()?, listener))
        });
        let (mut reached, address, _listener) = first
            .await
            .and_then(|result: io::Result<_>| result)
            .map_err(io_error("probe the pod network"))?;
        let second = netns::within(&namespaces[1], move || connects(address));
        reached.neighbour = second.await.map_err(io_error("probe the pod network"))?;
        Ok(reached)
    }
}
