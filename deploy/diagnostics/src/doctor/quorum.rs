//! The servers as the web UI's overview shows them: quorum, leader, lag, disks and the last backup.

use super::facts::{self, Server};
use caravel_client::Kubeconfig;
use serde_json::{Value, json};

pub async fn report(kubeconfig: &Kubeconfig) -> anyhow::Result<Value> {
    let (members, servers) = facts::servers(kubeconfig).await;
    members.map_err(|why| anyhow::anyhow!("list the servers: {why}"))?;
    let healths = || servers.iter().filter_map(|it| it.health.as_ref().ok());
    let newest = healths().max_by_key(|it| (it.term, it.leads));
    let backup = healths()
        .filter_map(|it| Some(it.last_snapshot?.created))
        .max();
    let leader = newest.map_or(0, |it| it.leader);
    Ok(json!({
        "voters": newest.map(|it| it.voters),
        "quorum": newest.map(|it| it.quorum),
        "term": newest.map(|it| it.term),
        "objects": newest.map(|it| it.objects),
        "lastBackup": backup,
        "now": caravel_host::clock::machine_now().as_second(),
        "servers": servers.iter().map(|it| server(it, leader)).collect::<Vec<_>>(),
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
        "version": health.map(|it| &it.version),
        "diskBytes": health.map(|it| it.disk_bytes),
        "diskFreeBytes": health.map(|it| it.disk_free_bytes),
        "flushP99Seconds": health.and_then(|it| Some(it.flush?.p99_seconds)),
    })
}
