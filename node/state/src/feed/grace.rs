//! Keeps a Service's last endpoints for a moment after this node has reconnected to the servers.
//!
//! The servers mark the pods of silent nodes as not ready. When a partition heals, the first node to return would stop routing to
//! the pods of the others, which served it all along, until those nodes have reported them again.

use std::collections::BTreeSet;
use std::time::Duration;

use caravel_feed::{HEARTBEAT, Kind, Table};
use serde_json::{Value, json};
use tokio::time::Instant;

/// For the other nodes to reconnect and report their pods.
const PERIOD: Duration = Duration::from_secs(30);
/// Batches that were queued during a short outage arrive within this time.
const BACKLOG: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Grace {
    last_batch: Option<Instant>,
    /// When the last outage ended, and the table by which the node routed during it.
    outage: Option<(Instant, Table)>,
    /// The slices that have had no ready endpoint since then. A pod that fails later gets no grace.
    held: BTreeSet<String>,
}

impl Grace {
    /// The table to route by after a batch, given the one that is `routed` by and the servers' one.
    pub fn amend(&mut self, routed: Option<&Table>, table: &Table, now: Instant) -> Table {
        if self
            .last_batch
            .replace(now)
            .is_some_and(|last| now > last + HEARTBEAT + BACKLOG)
        {
            self.outage = routed.map(|routed| (now, routed.clone()));
        }
        let held = std::mem::take(&mut self.held);
        self.outage
            .take_if(|(end, _)| now >= *end + if held.is_empty() { BACKLOG } else { PERIOD });
        let mut amended = table.clone();
        let Some((end, before)) = &self.outage else {
            return amended;
        };
        for (key, old, new) in table
            .section(Kind::EndpointSlice)
            .changes_since(before.section(Kind::EndpointSlice))
        {
            if (now < *end + BACKLOG || held.contains(key))
                && let Some(slice) = old.zip(new).and_then(|(old, new)| restore(old, new))
            {
                amended
                    .section_mut(Kind::EndpointSlice)
                    .put(key, 0, slice.as_bytes());
                self.held.insert(key.to_owned());
            }
        }
        amended
    }
}

/// If the `new` slice has no ready endpoint, marks those as ready that were so in the `old` one and are not terminating.
fn restore(old: &[u8], new: &[u8]) -> Option<String> {
    let is_ready = |endpoint: &Value| endpoint["conditions"]["ready"] != false;
    let mut slice: Value = serde_json::from_slice(new).ok()?;
    let endpoints = slice.get_mut("endpoints")?.as_array_mut()?;
    if endpoints.iter().any(is_ready) {
        return None;
    }
    let old: Value = serde_json::from_slice(old).ok()?;
    let were_ready = old["endpoints"]
        .as_array()?
        .iter()
        .filter(|endpoint| is_ready(endpoint));
    let addresses =
        BTreeSet::from_iter(were_ready.filter_map(|endpoint| endpoint["addresses"][0].as_str()));
    for endpoint in &mut *endpoints {
        if endpoint["conditions"]["terminating"] != true
            && addresses.contains(endpoint["addresses"][0].as_str()?)
        {
            endpoint["conditions"] = json!({"ready": true, "serving": true, "terminating": false});
        }
    }
    endpoints.iter().any(is_ready).then(|| slice.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Slices are separated by commas. The endpoint `a+` is ready, `a-` is not, and `a!` is terminating.
    fn table(text: &str) -> Table {
        let endpoint = |word: &str| {
            let (address, state) = word.split_at(1);
            json!({"addresses": [address], "conditions": {"ready": state == "+", "serving": state == "+", "terminating": state == "!"}})
        };
        let mut table = Table::default();
        for (index, words) in text.split(',').enumerate() {
            let slice =
                json!({"endpoints": Vec::from_iter(words.split_whitespace().map(endpoint))});
            table.section_mut(Kind::EndpointSlice).put(
                &index.to_string(),
                0,
                slice.to_string().as_bytes(),
            );
        }
        table
    }

    #[test]
    fn only_the_last_endpoints_that_were_lost_during_an_outage_are_kept() {
        // The second of each batch with the servers' table, and the table to route by at last.
        for (batches, expected) in [
            ("0: a+ b+; 10: a- b-", "a- b-"),
            ("0: a+ b+; 60: a- b-", "a+ b+"),
            ("0: a+; 20: a+; 21: a-", "a+"),
            ("0: a+; 60: a-; 70: a-; 80: a-; 89: a-", "a+"),
            ("0: a+; 60: a-; 70: a-; 80: a-; 90: a-", "a-"),
            ("0: a+ b+; 60: a+ b-", "a+ b-"),
            ("0: a+ b- c+ d+; 60: a- b- c! e-", "a+ b- c! e-"),
            ("0: a+; 60: a-; 65: a- b+", "a- b+"),
            ("0: a+; 60:", ""),
            ("0: a+, b+; 60: a-, b+; 65: a-, b-", "a+, b-"),
            ("0: a+, b+; 60: a-, b-; 63: a-, b+; 65: a-, b-", "a+, b-"),
        ] {
            let start = Instant::now();
            let mut grace = Grace::default();
            let mut routed = Table::default();
            for batch in batches.split("; ") {
                let (second, slices) = batch.split_once(':').unwrap();
                routed = grace.amend(
                    Some(&routed),
                    &table(slices),
                    start + Duration::from_secs(second.parse().unwrap()),
                );
            }
            let expected = table(expected);
            let changes = routed
                .section(Kind::EndpointSlice)
                .changes_since(expected.section(Kind::EndpointSlice));
            assert_eq!(changes.count(), 0, "{batches}");
        }
    }
}
