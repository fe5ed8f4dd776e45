//! The *wants*: the series that queries have used recently. Each is charged to the namespace of its
//! query.

use std::collections::{BTreeMap, BTreeSet};

use caravel_scrape::share::{self, Demands};
use caravel_scrape::wire::Want;
use prost::Message;

/// A series that no query used within this time is no longer gathered.
const WANTED_MS: u64 = 300_000;
/// The most wants of one namespace.
const MOST: usize = 2_000;
/// The size limit for the wants in one request. A node accepts 1 MiB, of which monitors may take
/// half.
const MAX_BYTES: usize = 384 * 1024;

/// A namespace uses more distinct series than its limit allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("more than {MOST} series are in use by this namespace's metrics already")]
pub struct TooMany;

/// The series that are requested from the nodes, by namespace.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    by_namespace: BTreeMap<String, BTreeMap<Want, Subscription>>,
    serial: u64,
}

/// When a series was first requested and last used.
#[derive(Debug)]
struct Subscription {
    /// Each new want gets a higher serial.
    serial: u64,
    used: u64,
}

impl Subscriptions {
    /// Adds or refreshes `wants`, and returns the highest of their serials.
    pub fn add(&mut self, namespace: &str, wants: &[Want], now: u64) -> Result<u64, TooMany> {
        let known = self.by_namespace.entry(namespace.to_owned()).or_default();
        let mut newest = 0;
        for want in wants {
            if known.len() >= MOST && !known.contains_key(want) {
                return Err(TooMany);
            }
            let wanted = known.entry(want.clone()).or_insert_with(|| {
                self.serial += 1;
                Subscription {
                    serial: self.serial,
                    used: now,
                }
            });
            wanted.used = now;
            newest = newest.max(wanted.serial);
        }
        Ok(newest)
    }

    pub fn serial(&self) -> u64 {
        self.serial
    }

    pub fn expire(&mut self, now: u64) {
        self.by_namespace.retain(|_, wants| {
            wants.retain(|_, wanted| wanted.used + WANTED_MS >= now);
            !wants.is_empty()
        });
    }

    /// Returns the wants to send to a node, and those that do not fit into the request.
    pub fn of_node(&self, has_pods_in: impl Fn(&str) -> bool) -> (Vec<Want>, Vec<Want>) {
        let mut demands = Demands::new();
        for (namespace, wants) in &self.by_namespace {
            let here = wants
                .keys()
                .filter(|want| want.namespace.is_empty() || has_pods_in(&want.namespace));
            demands.insert(
                namespace,
                here.map(|want| (want.encoded_len() + 3, want)).collect(),
            );
        }
        let (sent, omitted) = share::split(MAX_BYTES, demands);
        let sent: BTreeSet<&Want> = sent.into_iter().collect();
        let omitted = omitted.into_iter().filter(|want| !sent.contains(want));
        (
            sent.iter().copied().cloned().collect(),
            omitted.cloned().collect(),
        )
    }
}
