//! Lists the cluster's servers for the controllers. Each server has its API address, and the time
//! since it last responded to the Raft leader (`silent`), which only the leader knows. The
//! addresses come from the *roster*, the datastore's record of every server that has joined.

use caravel_controllers::Server;
use caravel_peers::roster::{self, Member};
use caravel_store::Store;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The servers that were admitted and not removed. If the roster cannot be read, this logs a
/// warning and returns an empty list.
pub(crate) fn servers(store: &Store) -> Vec<Server> {
    let on_roster = roster::living(&store.snapshot()).unwrap_or_else(|error| {
        tracing::warn!(%error, "read the member list");
        Vec::new()
    });
    let silent: BTreeMap<u64, _> = store
        .members()
        .list()
        .into_iter()
        .map(|replica| (replica.id, replica.silent))
        .collect();
    on_roster
        .into_iter()
        .filter_map(|member| {
            let address = api(&member)?;
            let silent = silent.get(&member.id).copied().flatten();
            Some(Server { address, silent })
        })
        .collect()
}

/// The API address of server `id`.
pub(crate) fn address(store: &Store, id: u64) -> Option<SocketAddr> {
    let member = roster::find(&store.snapshot(), id).ok()??;
    api(&member)
}

fn api(member: &Member) -> Option<SocketAddr> {
    member.api_url.strip_prefix("https://")?.parse().ok()
}
