//! The adapter as one of those for whom the gatherer asks the nodes.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use caravel_gather::{Answer, Reading, Unreadable};
use caravel_scrape::wire::Answer as Told;
use parking_lot::Mutex;
use prost::Message;

use crate::adapter::Nodes;
use crate::{Adapter, Inventory, Question};

/// What all pods of a node tell of the metrics in use: above the sum of a node's own limits.
const MOST: usize = 96 * 1024 * 1024;

/// What nodes read of their pods, for an adapter whose source they are.
pub struct PodSeries {
    adapter: Arc<Adapter>,
    cluster: Arc<dyn Inventory>,
    /// What each node was asked last.
    asked: Mutex<HashMap<String, Question>>,
}

impl PodSeries {
    /// None where a Prometheus is the source.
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
        MOST
    }

    fn take(&self, node: &str, answer: Answer) -> Result<(), Unreadable> {
        let told = Told::decode_bounded(answer.body).map_err(Unreadable)?;
        let (ask, heard) = (self.asked(node), self.adapter.at(answer.heard));
        if let Some((nodes, _)) = self.nodes() {
            nodes
                .gathered
                .write()
                .take(node, ask, told, &*self.cluster, heard);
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
