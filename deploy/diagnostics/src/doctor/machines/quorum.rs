//! Builds the summary of the servers for the web UI's overview: the Raft quorum and leader,
//! replication lag, disks, and the last backup.

use crate::doctor::facts::{self, Server};
use caravel_client::Kubeconfig;
use serde_json::{Value, json};

pub async fn report(kubeconfig: &Kubeconfig) -> anyhow::Result<Value> {
    let (members, servers) = facts::servers(kubeconfig).await;
    members.map_err(|why| anyhow::anyhow!("list the servers: {why}"))?;
    let healths = || {
        servers
            .iter()
            .filter_map(|server| server.health.as_ref().ok())
    };
    // Take the cluster-wide values from the server with the highest Raft term, preferably the
    // leader.
    let newest = healths().max_by_key(|health| (health.term, health.leads));
    let backup = healths()
        .filter_map(|health| Some(health.last_snapshot?.created))
        .max();
    let leader = newest.map_or(0, |health| health.leader);
    Ok(json!({
        "voters": newest.map(|health| health.voters),
        "quorum": newest.map(|health| health.quorum),
        "term": newest.map(|health| health.term),
        "objects": newest.map(|health| health.objects),
        "lastBackup": backup,
        "now": caravel_host::clock::machine_now().as_second(),
        "servers": servers.iter().map(|observed| server(observed, leader)).collect::<Vec<_>>(),
    }))
}

fn server(server: &Server, leader: u64) -> Value {
    let (member, health) = (&server.member, server.health.as_ref().ok());
    json!({
        "name": member.name,
        "url": member.api_url,
        "role": member.role().as_str_name().to_lowercase(),
        "leader": member.id == leader,
        "lag": member.lag,
        "error": server.health.as_ref().err(),
        "version": health.map(|health| &health.version),
        "diskBytes": health.map(|health| health.disk_bytes),
        "diskFreeBytes": health.map(|health| health.disk_free_bytes),
        "flushP99Seconds": health.and_then(|health| Some(health.flush?.p99_seconds)),
    })
}
