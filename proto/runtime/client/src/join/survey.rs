//! Keeps joins and certificate renewals away from the servers of a cluster that a restore or reset
//! has replaced (ADR 52).
//!
//! Each server reports its cluster's ID and *generation*, a number that each restore or reset
//! increases. The client's *fence* remembers the highest generation that it has seen, and refuses
//! the servers of older ones. The client therefore probes all servers before it sends a request:
//!
//! ```text
//! server   probe result    outcome
//! a        generation 0    refused
//! b        no response     tried second
//! c        generation 5    tried first
//! ```

use super::{JoinError, JoinTarget, channel};
use crate::fence::{Cluster, Fence};
use futures::future::join_all;
use std::time::Duration;
use tower::ServiceExt as _;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Probes the target's servers, and returns them in the order to try them. An `Err` stands for a
/// server of a replaced cluster.
pub(super) async fn candidates(target: &JoinTarget) -> Vec<Result<&String, JoinError>> {
    let probes = target.servers.iter().map(|server| async {
        let report = tokio::time::timeout(PROBE_TIMEOUT, probe(server, &target.ca_hash));
        // A timeout counts as no response.
        report.await.unwrap_or(None)
    });
    let reports = join_all(probes).await;
    let mut ordered = Vec::new();
    target.fence.send_modify(|fence| {
        ordered = order(fence, &target.servers, reports);
    });
    ordered
}

/// The cluster that a server reports. It is `None` if the server runs an earlier release, which
/// reports no cluster.
type ReportedCluster = Option<Cluster>;

/// Asks a server for its cluster, and returns `None` if there is no usable response. The request
/// has no client certificate, since an expired certificate would be rejected.
async fn probe(server: &str, ca_hash: &str) -> Option<ReportedCluster> {
    let channel = channel(server, ca_hash, None).await.ok()?;
    let request = http::Request::get("/readyz").body(tonic::body::Body::empty());
    let response = channel.oneshot(request.ok()?).await.ok()?;
    let cluster = reported(response.headers());
    // An error response such as 429 never has the header. So only a successful response without the
    // header indicates an earlier release.
    (cluster.is_some() || response.status().is_success()).then_some(cluster)
}

fn reported(headers: &http::HeaderMap) -> ReportedCluster {
    Cluster::parse(headers.get(caravel_rpc::CLUSTER)?.to_str().ok()?)
}

/// Orders the servers: admitted ones, then unresponsive ones, then those that the fence refuses.
/// `reports` has the result of `probe` for each server.
fn order<'a>(
    fence: &mut Fence,
    servers: &'a [String],
    reports: Vec<Option<ReportedCluster>>,
) -> Vec<Result<&'a String, JoinError>> {
    let (mut responding, mut silent) = (Vec::new(), Vec::new());
    for (server, report) in servers.iter().zip(reports) {
        match report {
            Some(cluster) => {
                fence.record_response(server, cluster);
                responding.push(server);
            }
            None => silent.push(server),
        }
    }
    // Consult the fence only now, because any report can raise the highest generation.
    let (admitted, refused): (Vec<_>, Vec<_>) = responding
        .into_iter()
        .partition(|server| fence.admits(server));
    let refused = refused.into_iter().cloned().map(JoinError::Replaced);
    let tried = admitted.into_iter().chain(silent);
    tried.map(Ok).chain(refused.map(Err)).collect()
}

/// Fails if a response comes from a server that the fence refuses. The earlier probe is not enough:
/// the server may not have answered the probe, or its address may belong to another server by now.
pub(super) fn verify<A>(
    target: &JoinTarget,
    server: &str,
    response: tonic::Response<A>,
) -> Result<A, JoinError> {
    let cluster = reported(response.metadata().as_ref());
    let fence = &target.fence;
    fence.send_if_modified(|fence| fence.record_response(server, cluster));
    if fence.borrow().admits(server) {
        Ok(response.into_inner())
    } else {
        Err(JoinError::Replaced(server.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_generation_is_tried_first_and_older_ones_never() {
        let servers = ["a", "b", "c"].map(String::from);
        // Each case has this machine's cluster as `ID/GENERATION`, the cluster that each server
        // reports ("-" for no response, "" for an earlier release), and the expected order ("!" for
        // a refused server).
        for (own, headers, expected) in [
            ("", ["x/0", "x/0", "x/0"], "abc"),
            ("", ["-", "", "x/0"], "bca"),
            // `c` reveals a restore, so the old cluster and the earlier release are refused.
            ("", ["x/0", "", "y/5"], "c!!"),
            ("y/5", ["x/0", "x/0", "-"], "c!!"),
            ("y/5", ["y/5", "z/6", "-"], "bc!"),
        ] {
            let mut fence = Fence::new(Cluster::parse(own));
            let reports = headers.map(|header| (header != "-").then(|| Cluster::parse(header)));
            let ordered = order(&mut fence, &servers, reports.into()).into_iter();
            let ordered: String = ordered
                .map(|candidate| candidate.map_or("!", String::as_str))
                .collect();
            assert_eq!(ordered, expected, "{own} {headers:?}");
        }
    }

    #[test]
    fn a_response_of_an_older_generation_is_dropped() {
        let target = JoinTarget::default();
        for (header, is_accepted) in [("x/0", true), ("y/5", true), ("x/0", false), ("y/5", true)] {
            let mut response = tonic::Response::new(());
            let metadata = response.metadata_mut();
            metadata.insert(caravel_rpc::CLUSTER, header.parse().unwrap());
            assert_eq!(verify(&target, "a", response).is_ok(), is_accepted);
        }
    }
}
