//! Tests how a pull remembers a peer's *fault*: an error that counts against the peer.

use super::*;

#[tokio::test]
async fn a_harmless_error_does_not_erase_a_peers_fault() {
    let node = Node::new(None);
    let cluster = cluster_of(&[(&node, HONEST)]);
    let peers: Arc<dyn Peers> = cluster.clone();
    let image = Reference::parse(APP).unwrap();
    let swarm = Swarm::new(&node.store, &peers, &image, PeerLimits::WITH_REGISTRY).await;
    // Columns: the peer's next error, and whether the peer has failed afterwards.
    for (error, has_failed) in [
        (PeerError::Busy, false),
        (PeerError::TooSlow, true),
        (PeerError::Busy, true),
        (PeerError::TooLong(1), true),
    ] {
        swarm.record_error("0", error.clone());
        assert_eq!(swarm.has_failed("0"), has_failed, "{error}");
    }
    // Only the first fault is reported.
    assert_eq!(*lock(&cluster.faults), ["0 too_slow"]);
}
