//! `caravel upgrade check`: checks whether a running cluster can be upgraded to this binary's
//! release, and lists what would change. The check does not modify the cluster.

mod blockers;
mod changes;
mod cluster;
mod discovery;
mod general;
mod ingress_hosts;
mod objects;
mod release;
mod release_0_5;
mod release_0_6;
mod report;
mod templates;

use caravel_client::{Kubeconfig, connect, grpc};
pub use report::{Report, Severity};

/// Adds the cluster's blockers and warnings to `report`.
pub async fn check(kubeconfig: &Kubeconfig, report: &mut Report) -> anyhow::Result<()> {
    let mut config = kubeconfig.config();
    // Send all requests to the first server that responds.
    config.servers = vec![grpc::answering(&config).await?];
    let facts = cluster::observe(&config).await?;
    cluster::report_server_problems(&facts, report);
    let client = connect::client(&config, &config.servers[0])?;
    let served = discovery::served(&client).await?;
    let oldest_node_version = objects::nodes(&client, report).await?;
    let oldest = facts.versions().chain(oldest_node_version).min();
    // Find the releases whose changes the upgrade applies. The version alone does not identify a
    // build, so the gRPC methods and the resources that the servers lack are considered too.
    let releases = release::not_yet_applied(oldest, facts.lacks_rpcs, |resource_type| {
        served.has(resource_type)
    });
    if oldest == Some(release::Version::own()) && !releases.is_empty() {
        let why =
            "it runs an earlier build of this release, so some of the changes may already apply";
        report.add(Severity::Warning, "earlier-build", "cluster", why);
    }
    // Report the changes that affect every cluster, the resources that are no longer served, and
    // then the affected objects and templates.
    general::report(&releases, report);
    discovery::report_removed_apis(&client, &served, report).await?;
    objects::check(&client, &served, &releases, report).await?;
    if releases.contains(&"0.7.0") {
        Box::pin(blockers::check(&client, &served, report)).await?;
    }
    Box::pin(templates::check(&client, &served, report)).await
}
