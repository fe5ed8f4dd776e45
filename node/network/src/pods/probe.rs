//! Tests the pod network from two temporary network namespaces that are attached to the bridge like
//! pods: DNS, the API load balancer, and pod-to-pod traffic.
//!
//! A TCP check only connects. The kernel completes the handshake by itself, so the result does not
//! depend on how busy the machine is, nor on an API server.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::AsRawFd;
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
const SERVER_UID: &str = "probe0";
const CLIENT_UID: &str = "probe1";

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
        let query = a_record_query(&self.name);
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

/// Encodes a DNS query for the A record of `name`.
fn a_record_query(name: &str) -> Vec<u8> {
    /// An arbitrary ID, the flag "recursion desired", and a count of one question.
    const HEADER: &[u8] = b"\xca\x7e\x01\0\0\x01\0\0\0\0\0\0";
    const END_OF_NAME: u8 = 0;
    const TYPE_A: u16 = 1;
    const CLASS_INTERNET: u16 = 1;
    let mut query = HEADER.to_vec();
    for label in name.split_terminator('.') {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.push(END_OF_NAME);
    query.extend(TYPE_A.to_be_bytes());
    query.extend(CLASS_INTERNET.to_be_bytes());
    query
}

async fn connects(address: SocketAddr) -> bool {
    let time_limit = ATTEMPT_TIMEOUT * ATTEMPTS;
    let outcome = timeout(time_limit, caravel_host::net::connect(address)).await;
    outcome.is_ok_and(|connection| connection.is_ok())
}

/// A network namespace that is attached to the bridge in place of a pod.
struct ProbePod {
    uid: &'static str,
    netns: PathBuf,
    ip: IpAddr,
}

impl ProbePod {
    /// `namespace` is the open file of the namespace, which must stay open during the probe.
    fn new(uid: &'static str, namespace: &impl AsRawFd, ip: IpAddr) -> Self {
        let netns = PathBuf::from(format!("/proc/self/fd/{}", namespace.as_raw_fd()));
        Self { uid, netns, ip }
    }
}

impl PodNetwork {
    /// Runs the probe. Returns `None` if the pod range has no spare addresses. Calls must not
    /// overlap.
    pub async fn probe(&self, targets: &Targets) -> Result<Option<ProbeResults>, NetworkError> {
        let Some([server_ip, client_ip]) = self.ipam.lock().await.reserve() else {
            return Ok(None);
        };
        let create = async || {
            netns::create()
                .await
                .map_err(io_error("create a network namespace"))
        };
        let [server_namespace, client_namespace] = [create().await?, create().await?];
        let server = ProbePod::new(SERVER_UID, &server_namespace, server_ip);
        let client = ProbePod::new(CLIENT_UID, &client_namespace, client_ip);
        let results = self.probe_from(&server, &client, targets.clone()).await;
        for uid in [SERVER_UID, CLIENT_UID] {
            self.disconnect(uid).await?;
        }
        self.ipam.lock().await.unreserve();
        results.map(Some)
    }

    /// Attaches both namespaces. `server` probes the `targets`, and `client` then connects to
    /// `server`.
    async fn probe_from(
        &self,
        server: &ProbePod,
        client: &ProbePod,
        targets: Targets,
    ) -> Result<ProbeResults, NetworkError> {
        for pod in [server, client] {
            // A killed daemon may have left the veth behind.
            self.disconnect(pod.uid).await?;
            self.connect(&pod.netns, pod.uid, pod.ip).await?;
        }
        let probe_error = || io_error("probe the pod network");
        // The server must send first. The host may still map the server's IP to the MAC address
        // from the previous probe, and a packet from the server updates that mapping.
        let server_ip = server.ip;
        let in_server = netns::within(&server.netns, move || listen_and_reach(server_ip, targets));
        // The outer error is a failure to enter the namespace.
        let outcome = in_server.await.map_err(probe_error())?;
        let (mut results, listener) = outcome.map_err(probe_error())?;

        let address = listener.local_addr().map_err(probe_error())?;
        let in_client = netns::within(&client.netns, move || connects(address));
        results.neighbour = in_client.await.map_err(probe_error())?;
        Ok(results)
    }
}

/// Listens on a free port of `ip`, and probes the `targets`.
async fn listen_and_reach(ip: IpAddr, targets: Targets) -> io::Result<(ProbeResults, TcpListener)> {
    let listener = TcpListener::bind((ip, 0))?;
    Ok((targets.reach().await, listener))
}
