//! Keeps a machine away from the servers of a cluster that was replaced by a restore or a reset
//! (ADR 52).
//!
//! The replaced cluster and its replacement have the same CA, so TLS cannot tell them apart.
//! Instead, each server reports its cluster's ID and *generation*, which a restore or reset raises.
//! The machine adopts the highest generation that it sees, and the *fence* admits only that
//! cluster's servers.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A cluster, as its servers report it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: String,
    pub generation: u64,
}

impl Cluster {
    /// Parses the header [`caravel_rpc::CLUSTER`].
    pub(crate) fn parse(header: &str) -> Option<Self> {
        let (id, generation) = header.split_once('/')?;
        Some(Self {
            id: id.to_owned(),
            generation: generation.parse().ok()?,
        })
    }
}

/// The cluster that this machine belongs to, and the cluster that each server has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fence {
    pub own: Option<Cluster>,
    /// Each server's cluster, by address. `None` stands for a server of an earlier release, which
    /// does not report its cluster.
    servers: BTreeMap<String, Option<Cluster>>,
}

impl Fence {
    pub fn new(own: Option<Cluster>) -> Self {
        Self {
            own,
            servers: BTreeMap::new(),
        }
    }

    /// The addresses of running servers that belong to a replaced cluster.
    pub fn refused(&self) -> Vec<String> {
        self.servers
            .keys()
            .filter(|address| !self.admits(address))
            .cloned()
            .collect()
    }

    pub(crate) fn admits(&self, address: &str) -> bool {
        // Earlier releases restore without raising the generation. Two clusters of generation 0
        // therefore cannot be ordered, and every server is admitted.
        let Some(own) = self.own.as_ref().filter(|own| own.generation > 0) else {
            return true;
        };
        match self.servers.get(address) {
            Some(Some(cluster)) => cluster == own,
            // The server reports no cluster, so it runs an earlier release. If another server
            // reports this machine's cluster, assume that this server belongs to the replaced
            // cluster. Otherwise admit it, since all servers may have been downgraded.
            Some(None) => !self
                .servers
                .values()
                .flatten()
                .any(|reported| reported == own),
            None => false,
        }
    }

    /// Records the cluster that a server has reported, and returns whether that changed anything.
    pub(crate) fn record_response(&mut self, address: &str, cluster: Option<Cluster>) -> bool {
        let generation = |cluster: &Option<Cluster>| cluster.as_ref().map(|known| known.generation);
        let is_newer = generation(&cluster) > generation(&self.own);
        if is_newer {
            self.own.clone_from(&cluster);
        }
        let previous = self.servers.insert(address.to_owned(), cluster.clone());
        is_newer || previous != Some(cluster)
    }

    /// Records that a server is down, and returns whether that changed anything. A refused server
    /// is forgotten. An admitted server stays admitted, so that clients need not wait for a probe
    /// after its restart.
    pub(crate) fn record_failure(&mut self, address: &str) -> bool {
        !self.admits(address) && self.servers.remove(address).is_some()
    }

    pub(crate) fn retain(&mut self, is_listed: impl Fn(&str) -> bool) {
        self.servers.retain(|address, _| is_listed(address));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_generation_is_admitted() {
        // Each case has the `ID/GENERATION` that the servers a and b report, and whether a, b and c
        // are admitted. The server c never responds, and "" is a server that reports no cluster.
        for (a, b, expected) in [
            ("x/0", "x/0", [true, true, true]),
            // At generation 0, every server is admitted.
            ("x/0", "y/0", [true, true, true]),
            ("x/0", "y/5", [false, true, false]),
            ("y/5", "x/0", [true, false, false]),
            ("y/5", "z/6", [false, true, false]),
            ("y/5", "y/5", [true, true, false]),
            // Of two clusters with the same generation, the one that was seen first stays.
            ("y/5", "z/5", [true, false, false]),
            ("y/5", "", [true, false, false]),
            ("x/0", "", [true, true, true]),
        ] {
            let mut fence = Fence::default();
            assert!(fence.record_response("a", Cluster::parse(a)));
            assert!(fence.record_response("b", Cluster::parse(b)));
            assert!(!fence.record_response("a", Cluster::parse(a)));
            let admitted = |fence: &Fence| ["a", "b", "c"].map(|address| fence.admits(address));
            assert_eq!(admitted(&fence), expected, "{a} {b}");
            assert_eq!(fence.refused().is_empty(), expected[0] && expected[1]);
            fence.record_failure("a");
            fence.record_failure("b");
            assert_eq!(admitted(&fence), expected, "{a} {b}, both down");
            assert!(fence.refused().is_empty());
        }
    }
}
