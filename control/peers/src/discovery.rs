//! Lets a starting server find the Raft members whose addresses have changed, and announce its own
//! address to them, without a quorum (ADR 75). A new address is recorded as a *redirect*, which
//! overrides the address that the Raft membership stores.
//!
//! An address is only a hint: the certificate and the cluster ID prove who responds there.

use crate::client::GrpcTransport;
use crate::connections::Lane;
use caravel_rpc::peer::v1::ObserveRequest;
use caravel_store::{Store, Target};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_HOSTS: usize = 16;

pub struct Discovery<'a> {
    pub store: &'a Store,
    pub transport: &'a GrpcTransport,
    /// The `IP:PORT` of this server's peer port.
    pub own_address: &'a str,
    /// The hosts of the `join` setting, which lists the servers to contact. IPv6 addresses are in
    /// brackets.
    pub hosts: Vec<String>,
}

impl Discovery<'_> {
    /// Probes the other members until the future is dropped. The first probe is delayed, so that a
    /// server sends no probes if it reaches a quorum at once.
    pub async fn run(&self) -> Infallible {
        loop {
            sleep(INTERVAL).await;
            let others = others(self.store);
            join_all(others.iter().map(|member| self.find(member))).await;
        }
    }

    async fn find(&self, member: &Target) {
        let redirects = &self.transport.connections.redirects;
        let mut addresses = candidates(&member.address, self.own_address, &self.hosts);
        addresses.extend(
            redirects
                .resolve(member, Instant::now())
                .map(|to| to.address),
        );
        let mut probes: FuturesUnordered<_> = addresses
            .into_iter()
            .map(|address| {
                self.probe(Target {
                    id: member.id,
                    address,
                })
            })
            .collect();
        let mut found = None;
        while let Some(responded) = probes.next().await {
            if responded.is_some() {
                found = responded;
            }
            // Prefer the stored address if it responds, because a host in `join` may be a load
            // balancer.
            if found.as_ref() == Some(&member.address) {
                break;
            }
        }
        if let Some(address) = found {
            redirects.insert(member, &address, Instant::now());
        }
    }

    /// Returns the address if the member responds there. The probe has its own transport, because a
    /// call to another address would replace Raft's pooled connection to the member.
    async fn probe(&self, to: Target) -> Option<String> {
        let transport = GrpcTransport::new();
        transport.speak_as(self.store.identity(), self.transport.tls()?);
        let request = ObserveRequest {
            peer_address: self.own_address.to_owned(),
        };
        let call = transport.call(
            &to,
            Lane::Urgent,
            PROBE_TIMEOUT,
            request,
            |mut client, request| async move { client.observe(request).await },
        );
        call.await.ok()?;
        Some(to.address)
    }
}

/// The other members, at their stored addresses.
#[must_use]
pub fn others(store: &Store) -> Vec<Target> {
    let members = store.members().list().into_iter();
    members
        .filter(|member| member.id != store.identity().node)
        .map(|member| Target {
            id: member.id,
            address: member.address,
        })
        .collect()
}

/// Records the address that the authenticated server `id` has announced.
pub(crate) fn announced(store: &Store, transport: &GrpcTransport, id: u64, address: &str) {
    if address.parse::<SocketAddr>().is_ok()
        && let Some(member) = others(store).iter().find(|member| member.id == id)
    {
        transport
            .connections
            .redirects
            .insert(member, address, Instant::now());
    }
}

/// Returns the addresses at which to probe a member. They are its `stored` address, and each of the
/// `hosts` with two ports: the port of `stored`, and the port of `own`, this server's address.
fn candidates(stored: &str, own: &str, hosts: &[String]) -> BTreeSet<String> {
    let mut addresses = BTreeSet::from([stored.to_owned()]);
    for (_, port) in [stored, own]
        .into_iter()
        .filter_map(|address| address.rsplit_once(':'))
    {
        addresses.extend(
            hosts
                .iter()
                .take(MAX_HOSTS)
                .map(|host| format!("{host}:{port}")),
        );
    }
    addresses.remove(own);
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_probed_on_each_host_but_not_at_this_servers_address() {
        let hosts = ["own".to_owned(), "[::1]".to_owned()];
        // This server is at `own:1`, which is never probed.
        for (stored, expected) in [
            ("old:1", "[::1]:1 old:1"),
            ("own:1", "[::1]:1"),
            ("old:2", "[::1]:1 [::1]:2 old:2 own:2"),
        ] {
            assert_eq!(
                Vec::from_iter(candidates(stored, "own:1", &hosts)).join(" "),
                expected
            );
        }
    }
}
