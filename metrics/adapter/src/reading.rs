//! Collects the series that nodes have scraped from their pods, and stores them in the metrics
//! adapter. The gatherer, which runs on the leader, periodically scrapes `/metrics/pods` on every
//! node. It calls [`PodSeries`] through the trait [`EndpointHandler`], to build each request and to consume
//! each response.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use caravel_gather::{Answer, EndpointHandler, Unreadable};
use caravel_scrape::wire::Answer as SeriesResponse;
use parking_lot::Mutex;
use prost::Message;

use crate::adapter::Nodes;
use crate::{Adapter, Inventory, PendingRequest};

/// The size limit of a node's response. It exceeds the largest response that a correct node builds.
const MAX_RESPONSE_BYTES: usize = 96 * 1024 * 1024;

/// Gathers the series that nodes have scraped from their pods, for an adapter.
pub struct PodSeries {
    adapter: Arc<Adapter>,
    cluster: Arc<dyn Inventory>,
    /// The request that is in flight to each node.
    in_flight: Mutex<HashMap<String, PendingRequest>>,
}

impl PodSeries {
    /// Returns `None` if the adapter's source is Prometheus.
    pub fn of(adapter: &Arc<Adapter>, cluster: Arc<dyn Inventory>) -> Option<Self> {
        adapter.nodes().map(|_| Self {
            adapter: adapter.clone(),
            cluster,
            in_flight: Mutex::default(),
        })
    }

    /// Returns the adapter's gathered series, and the current time on its clock.
    fn nodes_and_time(&self) -> Option<(&Nodes, u64)> {
        let now = self.adapter.clock_ms(tokio::time::Instant::now());
        self.adapter.nodes().map(|nodes| (nodes, now))
    }

    fn take_in_flight(&self, node: &str) -> PendingRequest {
        self.in_flight.lock().remove(node).unwrap_or_default()
    }
}

impl EndpointHandler for PodSeries {
    fn path(&self) -> &str {
        "/metrics/pods"
    }

    fn request_body(&self, node: &str) -> Bytes {
        let Some((nodes, now)) = self.nodes_and_time() else {
            return Bytes::new();
        };
        let pending =
            nodes
                .gathered
                .write()
                .build_request(node, &self.adapter.rules, &*self.cluster, now);
        let body = pending.request.encode_to_vec();
        self.in_flight.lock().insert(node.to_owned(), pending);
        body.into()
    }

    /// This endpoint is also scraped outside the schedule, when a query needs new series at once.
    fn is_in_extra_rounds(&self) -> bool {
        true
    }

    fn max_response_bytes(&self) -> usize {
        MAX_RESPONSE_BYTES
    }

    fn consume_response(&self, node: &str, answer: Answer) -> Result<(), Unreadable> {
        let response = SeriesResponse::decode_bounded(answer.body)
            .map_err(|error| Unreadable(error.to_string()))?;
        let pending = self.take_in_flight(node);
        let received_at = self.adapter.clock_ms(answer.received_at);
        if let Some((nodes, _)) = self.nodes_and_time() {
            nodes.gathered.write().store_response(
                node,
                pending,
                response,
                &*self.cluster,
                received_at,
            );
            nodes.node_responded.notify_waiters();
        }
        Ok(())
    }

    /// Called if the node did not respond.
    fn missed(&self, node: &str) {
        let pending = self.take_in_flight(node);
        if let Some((nodes, _)) = self.nodes_and_time() {
            nodes.gathered.write().missed(node, &pending);
            nodes.node_responded.notify_waiters();
        }
    }

    fn forget(&self, node: &str) {
        self.take_in_flight(node);
        if let Some((nodes, _)) = self.nodes_and_time() {
            nodes.gathered.write().forget(node);
        }
    }
}
