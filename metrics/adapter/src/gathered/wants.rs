//! Tracks the *wants*: the names of the metric series that queries have used recently. The leader
//! requests only these series from the nodes. Each want counts toward a limit for the namespace
//! whose query used it.

use std::collections::{BTreeMap, BTreeSet};

use caravel_scrape::share::{self, Demands};
use caravel_scrape::wire::Want;
use prost::Message;

/// A series that no query has used within this time is no longer requested.
const WANT_TTL_MS: u64 = 300_000;
/// The maximum number of wants of one namespace.
const MAX_PER_NAMESPACE: usize = 2_000;
/// The size limit for the wants in one request. A node accepts requests of up to 1 MiB, and half of
/// that is reserved for the endpoints of ServiceMonitors and PodMonitors.
const MAX_REQUEST_BYTES: usize = 384 * 1024;

/// A namespace uses more distinct series than its limit allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("more than {MAX_PER_NAMESPACE} series are in use by this namespace's metrics already")]
pub struct TooMany;

/// The series that are requested from the nodes, by namespace.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    by_namespace: BTreeMap<String, BTreeMap<Want, Subscription>>,
    /// The serial of the newest want.
    serial: u64,
}

/// The state of one want.
#[derive(Debug)]
struct Subscription {
    /// Wants are numbered as they are added. A request to a node covers all wants up to the serial
    /// that was the newest when the request was built.
    serial: u64,
    last_used: u64,
}

impl Subscriptions {
    /// Adds or refreshes `wants`, and returns the highest of their serials.
    pub fn add(&mut self, namespace: &str, wants: &[Want], now: u64) -> Result<u64, TooMany> {
        let known = self.by_namespace.entry(namespace.to_owned()).or_default();
        let mut newest = 0;
        for want in wants {
            if known.len() >= MAX_PER_NAMESPACE && !known.contains_key(want) {
                return Err(TooMany);
            }
            let subscription = known.entry(want.clone()).or_insert_with(|| {
                self.serial += 1;
                Subscription {
                    serial: self.serial,
                    last_used: now,
                }
            });
            subscription.last_used = now;
            newest = newest.max(subscription.serial);
        }
        Ok(newest)
    }

    pub fn newest_serial(&self) -> u64 {
        self.serial
    }

    pub fn expire(&mut self, now: u64) {
        self.by_namespace.retain(|_, wants| {
            wants.retain(|_, subscription| subscription.last_used + WANT_TTL_MS >= now);
            !wants.is_empty()
        });
    }

    /// Returns the wants to send to a node, and the wants that do not fit into the request. The
    /// request's size limit is divided fairly among the namespaces.
    pub fn of_node(&self, has_pods_in: impl Fn(&str) -> bool) -> (Vec<Want>, Vec<Want>) {
        let mut demands = Demands::new();
        for (namespace, wants) in &self.by_namespace {
            // A want with an empty namespace selects the series in all namespaces.
            let relevant = wants
                .keys()
                .filter(|want| want.namespace.is_empty() || has_pods_in(&want.namespace));
            // The 3 extra bytes are for the protobuf tag and length of each want.
            demands.insert(
                namespace,
                relevant
                    .map(|want| (want.encoded_len() + 3, want))
                    .collect(),
            );
        }
        let (sent, omitted) = share::split(MAX_REQUEST_BYTES, demands);
        let sent: BTreeSet<&Want> = sent.into_iter().collect();
        // Several namespaces may have the same want, which is sent if it fits for any of them.
        let omitted = omitted.into_iter().filter(|want| !sent.contains(want));
        (
            sent.iter().copied().cloned().collect(),
            omitted.cloned().collect(),
        )
    }
}
