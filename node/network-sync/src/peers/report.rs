//! Decides what to report about the other nodes (*peers*) that are Ready, and yet do not answer
//! this node's probes. This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

pub(super) const REASON: &str = "PeerProbesFailing";
/// The minimum time between two updates of the report.
const PERIOD: Duration = Duration::from_secs(2);
/// The delay before a peer is reported. By then a dead node has become NotReady, and a new node has
/// had time to answer, so neither is reported.
const REPORT_AFTER: Duration = Duration::from_secs(60);
const MAX_NAMES: usize = 5;
const REMEDY: &str = "check the pod network with `caravel doctor --network`, and allow ICMP echo or TCP port 9 \
    between the nodes, or set disable-peer-probes";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Silence {
    /// The peer has stopped answering, so this node's Services avoid its pods.
    Avoided,
    /// A firewall seems to block the probes. Services still use the peer's pods. If the peer dies,
    /// the probes cannot notice, so traffic goes to its pods until its Node is NotReady.
    Blocked,
}

#[derive(Default)]
pub(super) struct Report {
    silent_since: BTreeMap<String, Instant>,
    last_update: Option<Instant>,
}

impl Report {
    /// Returns the messages with their remedies, or `None` if no update is due. `silent` returns
    /// the Ready peers that currently do not answer.
    pub fn update(
        &mut self,
        silent: impl FnOnce() -> BTreeMap<String, Silence>,
        now: Instant,
    ) -> Option<Vec<(String, String)>> {
        if self.last_update.is_some_and(|last| now < last + PERIOD) {
            return None;
        }
        self.last_update = Some(now);
        let mut silent_peers = silent();
        self.silent_since
            .retain(|node, _| silent_peers.contains_key(node));
        for node in silent_peers.keys() {
            self.silent_since.entry(node.clone()).or_insert(now);
        }
        silent_peers.retain(|node, _| now >= self.silent_since[node] + REPORT_AFTER);
        let effects = [
            (Silence::Avoided, "its Services avoid their pods"),
            (
                Silence::Blocked,
                "its traffic would leave them only at NotReady",
            ),
        ];
        let mut messages = Vec::new();
        for (kind, effect) in effects {
            let nodes = silent_peers.iter().filter(|(_, silence)| **silence == kind);
            let mut names = Vec::from_iter(nodes.map(|(name, _)| name.as_str()));
            if names.len() > MAX_NAMES {
                names.truncate(MAX_NAMES);
                names.push("and more");
            }
            if !names.is_empty() {
                let names = names.join(", ");
                let message =
                    format!("Ready nodes do not answer this node's probes, so {effect} ({names})");
                messages.push((message, REMEDY.to_owned()));
            }
        }
        Some(messages)
    }
}

#[cfg(test)]
mod tests {
    use super::Silence::{Avoided, Blocked};
    use super::*;

    #[test]
    fn a_ready_peer_is_reported_after_a_minute_of_silence() {
        // Columns: the time in seconds, the state of the peer `two`, and the end of the expected
        // message.
        #[rustfmt::skip] // a table
        let steps = [
            (0, Some(Avoided), ""),
            // The peer responds, so the minute starts again at second 70.
            (50, None, ""),
            (70, Some(Avoided), ""),
            (120, Some(Avoided), ""),
            (130, Some(Avoided), "its Services avoid their pods (two)"),
            (140, Some(Blocked), "its traffic would leave them only at NotReady (two)"),
            (150, None, ""),
        ];
        let start = Instant::now();
        let mut report = Report::default();
        for (second, silence, expected) in steps {
            let silent = || BTreeMap::from_iter(silence.map(|silence| ("two".to_owned(), silence)));
            let messages = report
                .update(silent, start + Duration::from_secs(second))
                .unwrap();
            let effect = messages
                .first()
                .and_then(|(text, _)| text.split(" so ").nth(1));
            assert_eq!(effect.unwrap_or_default(), expected, "{second}");
        }
    }
}
