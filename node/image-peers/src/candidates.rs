//! Selects a few peers (other nodes) that are likely to have an image, from the Node objects that
//! every node already watches.
//!
//! `status.images` is only a hint: it lags, it lists only the largest images, and the node that
//! reports it may lie.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use caravel_images::{Peer, Reference};
use caravel_net::Family;
use caravel_net::node::EMBEDDED_REGISTRY;
use k8s_openapi::api::core::v1::Node;

/// The label of *tag sources*. If any Node has it, only such nodes are trusted to resolve a tag to
/// an image. A node cannot set the label on itself.
const TAG_SOURCE_LABEL: &str = "node-restriction.kubernetes.io/image-source";

const MAX_CANDIDATES: usize = 12;
/// The most candidates that are selected only because they have the `TAG_SOURCE_LABEL` label.
const MAX_TAG_SOURCES: usize = 4;
/// `status.images` has at most this many entries, so a full list may omit the image.
const MAX_STATUS_IMAGES: usize = 50;

/// The hint that a Node's `status.images` gives. The variants sort from most to least likely to have the
/// image.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Hint {
    ListsImage,
    ListsRepository,
    ListIsFull,
    Nothing,
}

/// Rates how likely `node` is to have the image that has these `names`. An entry of
/// `status.images` belongs to the same repository if the entry starts with `repository`, followed
/// by one of `separators`.
fn hint(node: &Node, names: &[String], repository: &str, separators: &[char]) -> Hint {
    let images = node
        .status
        .as_ref()
        .and_then(|status| status.images.as_deref());
    let images = images.unwrap_or_default();
    let listed = || images.iter().flat_map(|image| &image.names).flatten();
    let is_of_repository = |name: &String| {
        name.strip_prefix(repository)
            .is_some_and(|rest| rest.starts_with(separators))
    };
    if listed().any(|name| names.contains(name)) {
        Hint::ListsImage
    } else if listed().any(is_of_repository) {
        Hint::ListsRepository
    } else if images.len() >= MAX_STATUS_IMAGES {
        Hint::ListIsFull
    } else {
        Hint::Nothing
    }
}

fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

fn is_tag_source(node: &Node) -> bool {
    (node.metadata.labels.as_ref()).is_some_and(|labels| labels.contains_key(TAG_SOURCE_LABEL))
}

/// Whether the node is alive and shares its images with peers.
fn participates(node: &Node) -> bool {
    let annotations = node.metadata.annotations.as_ref();
    let value = annotations.and_then(|all| all.get(EMBEDDED_REGISTRY));
    value.is_some_and(|value| value == "true") && caravel_net::node::is_alive(node)
}

/// Returns the peers to try. A few tag sources come first, and the other nodes follow in the order
/// of their [`Hint`]. Among nodes with the same hint, those that have recently `failed` come last.
/// Remaining ties keep the order of `nodes`, which the caller shuffles.
pub(super) fn select(
    nodes: &[Arc<Node>],
    own_name: &str,
    image: &Reference,
    failed: &BTreeSet<String>,
) -> Vec<Peer> {
    let repository = image.name();
    // `names` are the names under which `status.images` may list exactly this image.
    let full_name = match &image.digest {
        Some(digest) => image.at(digest),
        None => image.to_string(),
    };
    let tagged = image.tag.iter().map(|tag| format!("{repository}:{tag}"));
    let names = Vec::from_iter(tagged.chain([full_name]));
    let has_no_tag_source = !nodes.iter().any(|node| is_tag_source(node));
    let mut others: Vec<&Node> = nodes.iter().map(|node| &**node).collect();
    others.retain(|node| name(node) != own_name && participates(node));
    // A node that pulled a tag from a peer lists the image only as `REPOSITORY@DIGEST`, and cannot
    // resolve the tag. For a pull by tag, such a name must not count, or that node would displace
    // the nodes that can resolve the tag.
    let separators: &[char] = if image.digest.is_some() {
        &[':', '@']
    } else {
        &[':']
    };
    others.sort_by_cached_key(|node| {
        let hint = hint(node, &names, &repository, separators);
        (hint, failed.contains(name(node)))
    });

    // Move the first few tag sources to the front.
    let mut chosen =
        Vec::from_iter((others.extract_if(.., |node| is_tag_source(node))).take(MAX_TAG_SOURCES));
    chosen.extend(others);
    let peer = |node: &Node| Peer {
        name: name(node).to_owned(),
        may_resolve_tags: has_no_tag_source || is_tag_source(node),
        has_failed_recently: failed.contains(name(node)),
    };
    chosen.into_iter().take(MAX_CANDIDATES).map(peer).collect()
}

/// Returns the possible addresses of the node's kubelet API, in order of preference. The last is
/// the address of its pod bridge, which can be reached over the pod network even if the node is
/// behind NAT.
pub(super) fn addresses(node: &Node) -> Vec<SocketAddr> {
    let endpoints = node
        .status
        .as_ref()
        .and_then(|status| status.daemon_endpoints.as_ref());
    let port = endpoints
        .and_then(|endpoints| u16::try_from(endpoints.kubelet_endpoint.as_ref()?.port).ok());
    let mut all = caravel_net::node::addresses(node, "InternalIP");
    all.extend(caravel_net::node::addresses(node, "ExternalIP"));
    let ranges = caravel_net::node::pod_ranges(node);
    let ranges = Family::BOTH
        .into_iter()
        .filter_map(|family| ranges.as_ref()?.of(family));
    let bridge_addresses = ranges.map(|range| caravel_net::nth(range, 1));
    all.extend(bridge_addresses);
    let with_port = |address: IpAddr| Some(SocketAddr::new(address, port?));
    let routable = all.into_iter().filter(|address| is_routable(*address));
    routable.filter_map(with_port).collect()
}

/// Whether the address can belong to another machine. Each node reports its addresses itself. By
/// reporting a loopback or link-local address, a node could make other nodes connect to their own
/// local services.
fn is_routable(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Builds a Node whose properties are derived from its name. `me` is the node that pulls, `off`
    /// shares no images, `dead` is unreachable, and `source` is a tag source. `copy` got its image
    /// from a peer, and so lists only a digest.
    fn node(name: &str) -> Arc<Node> {
        let images = match name {
            "image" | "me" | "off" | "dead" => vec!["r.test/app:1"],
            "repository" => vec!["r.test/app:0"],
            "copy" => vec!["r.test/app@sha256:0"],
            "full" => vec!["r.test/other:1"; MAX_STATUS_IMAGES],
            _ => vec!["r.test/application:1"],
        };
        let node = json!({
            "metadata": {
                "name": name,
                "annotations": {EMBEDDED_REGISTRY: (name != "off").to_string()},
                "labels": if name == "source" { json!({TAG_SOURCE_LABEL: "true"}) } else { json!({}) },
            },
            "status": {
                "conditions": [{"type": "Ready", "status": if name == "dead" { "Unknown" } else { "True" }}],
                "images": Vec::from_iter(images.iter().map(|name| json!({"names": [name]}))),
            },
        });
        Arc::new(serde_json::from_value(node).unwrap())
    }

    #[test]
    fn a_few_likely_nodes_are_selected_however_many_there_are() {
        let image = Reference::parse("r.test/app:1").unwrap();
        // Each row has the nodes that are added to 500 plain ones, the first four candidates, and
        // the number of candidates that may resolve tags.
        for (special, first, trusted) in [
            (
                "me off dead full repository image",
                "image repository full n0",
                MAX_CANDIDATES,
            ),
            ("copy full", "full n0 n1 n2", MAX_CANDIDATES),
            ("image source", "source image n0 n1", 1),
        ] {
            let plain = (0..500).map(|number| node(&format!("n{number}")));
            let nodes = Vec::from_iter(plain.chain(special.split(' ').map(node)));
            let peers = select(&nodes, "me", &image, &BTreeSet::new());
            let names = Vec::from_iter(peers.iter().map(|peer| peer.name.as_str()));
            assert_eq!(
                (names.len(), &*names[..4].join(" ")),
                (MAX_CANDIDATES, first)
            );
            assert_eq!(
                peers.iter().filter(|peer| peer.may_resolve_tags).count(),
                trusted
            );
        }
    }

    #[test]
    fn only_routable_addresses_are_used_and_the_pod_bridge_comes_last() {
        for (internal, expected) in [
            ("192.168.1.2", "[192.168.1.2:10250, 10.42.3.1:10250]"),
            ("127.0.0.1", "[10.42.3.1:10250]"),
            ("169.254.0.7", "[10.42.3.1:10250]"),
            ("::ffff:127.0.0.1", "[10.42.3.1:10250]"),
        ] {
            let node = json!({"spec": {"podCIDR": "10.42.3.0/24"}, "status": {
                "addresses": [{"type": "InternalIP", "address": internal}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            }});
            let found = addresses(&serde_json::from_value(node).unwrap());
            assert_eq!(format!("{found:?}"), expected);
        }
    }
}
