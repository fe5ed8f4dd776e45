//! `caravel upgrade check`: checks whether a running cluster can be upgraded to this binary's
//! release, and lists what would change. It changes nothing.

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
    config.servers = vec![grpc::answering(&config).await?];
    let facts = cluster::observe(&config).await?;
    cluster::judge(&facts, report);
    let client = connect::client(&config, &config.servers[0])?;
    let served = discovery::served(&client).await?;
    let nodes = objects::nodes(&client, report).await?;
    let oldest = facts.versions().chain(nodes).min();
    let releases = release::after(oldest, facts.lacks_calls, |resource_type| {
        served.has(resource_type)
    });
    if oldest == Some(release::Version::own()) && !releases.is_empty() {
        let why =
            "it runs an earlier build of this release, so some of the changes may already apply";
        report.add(Severity::Warning, "earlier-build", "cluster", why);
    }
    general::report(&releases, report);
    discovery::removed(&client, &served, report).await?;
    objects::check(&client, &served, &releases, report).await?;
    Box::pin(templates::check(&client, &served, report)).await
}
