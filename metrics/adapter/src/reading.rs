//! Connects the adapter to the gatherer, as the [`Reading`] that requests `/metrics/pods` from each
//! node.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use caravel_gather::{Answer, Reading, Unreadable};
use caravel_scrape::wire::Answer as Told;
use parking_lot::Mutex;
use prost::Message;

use crate::adapter::Nodes;
use crate::{Adapter, Inventory, Question};

/// The size limit of a node's response. It exceeds the sum of a node's own limits.
const MAX_RESPONSE: usize = 96 * 1024 * 1024;

/// Gathers the series that nodes have scraped from their pods, for an adapter.
pub struct PodSeries {
    adapter: Arc<Adapter>,
    cluster: Arc<dyn Inventory>,
    /// The request that is in flight to each node.
    asked: Mutex<HashMap<String, Question>>,
}

impl PodSeries {
    /// Returns `None` if the adapter's source is Prometheus.
    pub fn of(adapter: &Arc<Adapter>, cluster: Arc<dyn Inventory>) -> Option<Self> {
        adapter.nodes().map(|_| Self {
            adapter: adapter.clone(),
            cluster,
            asked: Mutex::default(),
        })
    }

    fn nodes(&self) -> Option<(&Nodes, u64)> {
        let now = self.adapter.at(tokio::time::Instant::now());
        self.adapter.nodes().map(|nodes| (nodes, now))
    }

    fn asked(&self, node: &str) -> Question {
        self.asked.lock().remove(node).unwrap_or_default()
    }
}

impl Reading for PodSeries {
    fn path(&self) -> &str {
        "/metrics/pods"
    }

    fn question(&self, node: &str) -> Bytes {
        let Some((nodes, now)) = self.nodes() else {
            return Bytes::new();
        };
        let ask = nodes
            .gathered
            .write()
            .ask(node, &self.adapter.rules, &*self.cluster, now);
        let question = ask.ask.encode_to_vec();
        self.asked.lock().insert(node.to_owned(), ask);
        question.into()
    }

    fn hurries(&self) -> bool {
        true
    }

    fn most(&self) -> usize {
        MAX_RESPONSE
    }

    fn take(&self, node: &str, answer: Answer) -> Result<(), Unreadable> {
        let response =
            Told::decode_bounded(answer.body).map_err(|error| Unreadable(error.to_string()))?;
        let (ask, heard) = (self.asked(node), self.adapter.at(answer.heard));
        if let Some((nodes, _)) = self.nodes() {
            nodes
                .gathered
                .write()
                .take(node, ask, response, &*self.cluster, heard);
            nodes.heard.notify_waiters();
        }
        Ok(())
    }

    fn missed(&self, node: &str) {
        let ask = self.asked(node);
        if let Some((nodes, _)) = self.nodes() {
            nodes.gathered.write().missed(node, &ask);
            nodes.heard.notify_waiters();
        }
    }

    fn forget(&self, node: &str) {
        self.asked(node);
        if let Some((nodes, _)) = self.nodes() {
            nodes.gathered.write().forget(node);
        }
    }
}
