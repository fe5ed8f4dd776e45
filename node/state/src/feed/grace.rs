//! Keeps routing to a Service's last endpoints for a short time after this node has reconnected to
//! the API servers.
//!
//! During a partition, the control plane marks the pods of unreachable nodes as not ready. When the
//! partition heals, the first node to reconnect would stop routing to the other nodes' pods,
//! although those pods were serving all along. Routing would resume only after the other nodes had
//! reported their pods as ready. So if an EndpointSlice lost all its ready endpoints during the
//! outage, this node keeps using those endpoints for up to `PERIOD`.
//!
//! The node receives its Services and EndpointSlices as a stream of *batches* of changes, and a
//! *table* is the set of all those objects after a batch. Even an idle stream has a batch every
//! `HEARTBEAT`, so a longer gap means an outage.

use std::collections::BTreeSet;
use std::time::Duration;

use caravel_feed::{HEARTBEAT, Kind, Table};
use serde_json::{Value, json};
use tokio::time::Instant;

/// The time that the other nodes get to reconnect and report their pods.
const PERIOD: Duration = Duration::from_secs(30);
/// Batches that were queued during a short outage arrive within this time after its end.
const BACKLOG: Duration = Duration::from_secs(2);

struct Outage {
    ended: Instant,
    /// The table that the node routed by during the outage.
    table: Table,
}

#[derive(Default)]
pub(super) struct Grace {
    last_batch: Option<Instant>,
    /// The last outage, while it is recent.
    outage: Option<Outage>,
    /// The keys of the slices whose old endpoints are being kept. These slices have had no ready
    /// endpoint since the outage. A slice that loses its endpoints later gets no grace period.
    held: BTreeSet<String>,
}

impl Grace {
    /// Returns the table to route by after a batch. `routed` is the table in use so far. A slice is
    /// *held* while the node keeps its old endpoints. For a slice with the single endpoint `a`:
    ///
    /// ```text
    /// second   the server says   the node routes by
    ///      0   a is ready        a is ready
    ///     60   a is not ready    a is ready       the gap was an outage, so the slice is held
    ///     70   a is not ready    a is ready       and likewise at 80
    ///     90   a is not ready    a is not ready   PERIOD has passed
    /// ```
    pub fn amend(&mut self, routed: Option<&Table>, from_server: &Table, now: Instant) -> Table {
        let previous_batch = self.last_batch.replace(now);
        let ends_outage = previous_batch.is_some_and(|last| now > last + HEARTBEAT + BACKLOG);
        if ends_outage {
            self.outage = routed.map(|routed| Outage {
                ended: now,
                table: routed.clone(),
            });
        }
        // The loop below fills `self.held` again, with the slices that still need to be held.
        let held_so_far = std::mem::take(&mut self.held);
        // Held slices need the outage for all of `PERIOD`. If no slice is held, the outage matters
        // only while changes that were queued during it may still arrive.
        let lifetime = if held_so_far.is_empty() {
            BACKLOG
        } else {
            PERIOD
        };
        if let Some(outage) = &self.outage
            && now >= outage.ended + lifetime
        {
            self.outage = None;
        }
        let mut amended = from_server.clone();
        let Some(outage) = &self.outage else {
            return amended;
        };
        for (key, old, new) in from_server
            .section(Kind::EndpointSlice)
            .changes_since(outage.table.section(Kind::EndpointSlice))
        {
            // A slice that was created or deleted has nothing to restore.
            let (Some(old), Some(new)) = (old, new) else {
                continue;
            };
            // Start to hold a slice only within `BACKLOG`. A later change happened after the
            // outage, and is believed.
            let may_hold = now < outage.ended + BACKLOG || held_so_far.contains(key);
            if may_hold && let Some(slice) = restore(old, new) {
                let revision = 0;
                amended
                    .section_mut(Kind::EndpointSlice)
                    .put(key, revision, slice.as_bytes());
                self.held.insert(key.to_owned());
            }
        }
        amended
    }
}

/// If the `new` slice has no ready endpoint, returns a copy in which the endpoints that were ready
/// in `old` are ready again, unless they are terminating. Returns `None` if there is nothing to
/// restore.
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
    fn endpoints_are_kept_only_if_a_slice_lost_all_of_them_during_an_outage() {
        // Each row has the batches and the expected final table. A batch is written as
        // `seconds: table`. A gap of 10 seconds between batches is normal, and 20 is an outage.
        for (batches, expected) in [
            ("0: a+ b+; 10: a- b-", "a- b-"),
            ("0: a+ b+; 60: a- b-", "a+ b+"),
            // The change was queued during the outage, and arrives within `BACKLOG`.
            ("0: a+; 20: a+; 21: a-", "a+"),
            // The grace period lasts until second 90.
            ("0: a+; 60: a-; 70: a-; 80: a-; 89: a-", "a+"),
            ("0: a+; 60: a-; 70: a-; 80: a-; 90: a-", "a-"),
            // A slice that still has a ready endpoint is not held.
            ("0: a+ b+; 60: a+ b-", "a+ b-"),
            // Only an endpoint that was ready, still exists and is not terminating is restored.
            ("0: a+ b- c+ d+; 60: a- b- c! e-", "a+ b- c! e-"),
            // A new ready endpoint ends the grace period.
            ("0: a+; 60: a-; 65: a- b+", "a- b+"),
            ("0: a+; 60:", ""),
            // In the last two rows, the second slice loses its endpoint after the outage.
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
