//! Refuses a Node that publishes another node's WireGuard key (ADR 66). WireGuard identifies a peer
//! only by its key.

use crate::admission::{Admission, New, Old};
use caravel_api::{ApiError, ObjectMetaExt};
use caravel_net::node::WIREGUARD_KEY;
use caravel_store::Index;
use k8s_openapi::api::core::v1::Node;

/// The maximum length of a key that is indexed and checked. A valid key has 44 characters.
const MAX_INDEXED: usize = 64;

static BY_KEY: Index<Node> = Index::new(|node| key(node).cloned().into_iter().collect());

fn key(node: &Node) -> Option<&String> {
    let key = node.metadata.annotations.as_ref()?.get(WIREGUARD_KEY);
    key.filter(|key| key.len() <= MAX_INDEXED)
}

/// Refuses a write that sets a Node's key to the key of another Node. This plugin also runs for
/// status writes, because they can change the annotation that holds the key.
pub(crate) fn refuse_duplicate_key(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let node = object.as_deref().and_then(|object| object.typed::<Node>());
    let before = old.and_then(|old| old.typed::<Node>()).and_then(key);
    let Some(new) = node.and_then(key).filter(|new| Some(*new) != before) else {
        return Ok(());
    };
    let owners = write.snapshot.lookup(&BY_KEY, None, new);
    let mut owners = owners.filter_map(|entry| entry.decode::<Node>().ok());
    let own_name = node.map(|node| node.metadata.name());
    match owners.find(|owner| Some(owner.metadata.name()) != own_name) {
        Some(owner) => {
            let owner = owner.metadata.name();
            Err(write.forbidden(format!("{WIREGUARD_KEY} is the key of node {owner:?}")))
        }
        None => Ok(()),
    }
}
