//! Repeats the user's *check* during a chaos test: an HTTP request or a command that shows whether
//! the application works. The check runs on this machine, or on a node that does not have the
//! fault.
//!
//! The cluster is a *lab*: all its hosts are Linux namespaces on this machine. A [`Record`] lists
//! the hosts, and a [`Layout`] locates their files. A [`Step`] is one fault on one host.

mod command;
mod request;
mod route;

use crate::cluster::Cluster;
use crate::options::{Check, Options};
use crate::schedule::Step;
use crate::snapshot::Snapshot;
use caravel_client::describe;
use caravel_lab::{Layout, Record};
use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use route::Route;
use std::convert::Infallible;
use std::ffi::OsString;
use std::net::IpAddr;
use std::time::{Duration, Instant};
use tokio::time::MissedTickBehavior;
use url::Url;

/// The maximum number of requests in flight. Requests overlap, so that a hanging request does not
/// delay the following requests. Commands run one at a time.
const MAX_OPEN_REQUESTS: usize = 256;

/// A Ready node that this machine can reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    pub name: String,
    pub address: IpAddr,
}

/// The nodes that the checks use round-robin during one fault.
#[derive(Debug)]
pub(crate) struct Nodes {
    /// The nodes that a check may run on: all but the faulty one, unless that is the only node.
    unaffected: Vec<Node>,
    /// The nodes that a request may be sent to: those that would pass a load balancer's health
    /// check.
    responding: Vec<Node>,
}

impl Nodes {
    pub fn new(record: &Record, cluster: &Snapshot, step: &Step) -> Self {
        let reachable = record.workers().filter(|host| host.nat.is_none());
        let all = Vec::from_iter(reachable.filter_map(|host| {
            let node = cluster.nodes.get(&host.name).filter(|node| node.is_ready)?;
            Some(Node {
                name: host.name.clone(),
                address: node.address?,
            })
        }));
        let mut unaffected = all.clone();
        if unaffected.len() > 1 {
            unaffected.retain(|node| node.name != step.host.name);
        }
        let responding = if step.fault.silences_host() {
            unaffected.clone()
        } else {
            all
        };
        Self {
            unaffected,
            responding,
        }
    }
}

fn round_robin(nodes: &[Node], check_number: usize) -> Option<&Node> {
    nodes.get(check_number.checked_rem(nodes.len())?)
}

enum Method {
    Request(Url, Route),
    Command(Vec<OsString>),
}

pub(crate) struct Checker {
    layout: Layout,
    method: Method,
    interval: Duration,
    timeout: Duration,
}

impl Checker {
    pub async fn new(
        layout: &Layout,
        record: &Record,
        cluster: &Cluster,
        options: &Options,
    ) -> anyhow::Result<Self> {
        let method = match &options.check {
            Check::Url(url) => Method::Request(
                url.clone(),
                Route::of(url, record, &cluster.services().await?)?,
            ),
            Check::Command(words) => Method::Command(words.clone()),
        };
        Ok(Self {
            layout: layout.clone(),
            method,
            interval: options.interval,
            timeout: options.timeout,
        })
    }

    pub fn description(&self) -> String {
        match &self.method {
            Method::Request(url, route) => format!("GET {url} {route}"),
            Method::Command(words) => {
                Vec::from_iter(words.iter().map(|word| word.to_string_lossy())).join(" ")
            }
        }
    }

    /// Runs checks forever, and passes each check's start time, duration and error to `on_result`,
    /// in the order in which the checks started. `faulty_host` returns the name of the host that
    /// has a fault at the moment, or an empty string.
    pub async fn repeat<'a>(
        &self,
        nodes: &Nodes,
        faulty_host: impl Fn() -> &'a str,
        on_result: impl Fn(Instant, Duration, Option<String>),
    ) -> Infallible {
        let limit = match self.method {
            Method::Request(..) => MAX_OPEN_REQUESTS,
            Method::Command(_) => 1,
        };
        let mut ticks = tokio::time::interval(self.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut open, mut check_number) = (FuturesOrdered::new(), 0);
        loop {
            tokio::select! {
                _ = ticks.tick(), if open.len() < limit => {
                    open.push_back(self.timed(nodes, check_number, faulty_host()));
                    check_number += 1;
                }
                Some((start, duration, error)) = open.next() => on_result(start, duration, error),
            }
        }
    }

    async fn timed(
        &self,
        nodes: &Nodes,
        check_number: usize,
        faulty_host: &str,
    ) -> (Instant, Duration, Option<String>) {
        let start = Instant::now();
        let check = Box::pin(async {
            let unaffected = round_robin(&nodes.unaffected, check_number);
            match &self.method {
                Method::Command(words) => {
                    command::run(words, &self.layout, faulty_host, unaffected).await
                }
                Method::Request(url, route) => {
                    let (from, address) = route.source_and_target(
                        unaffected,
                        round_robin(&nodes.responding, check_number),
                    )?;
                    request::get(url, &self.layout, from, address).await
                }
            }
        });
        let error = match tokio::time::timeout(self.timeout, check).await {
            Ok(result) => result.err().map(|error| describe(&error)),
            Err(_) => Some(format!("timed out after {} s", self.timeout.as_secs_f64())),
        };
        (start, start.elapsed(), error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::Fault;

    #[test]
    fn checks_avoid_an_unreachable_host_and_never_start_on_a_faulty_one() {
        let record = Record {
            hosts: caravel_lab::record::hosts(&[Default::default()], 0, 3),
            ..Record::default()
        };
        // Columns: the cluster's Nodes (`:down` means NotReady), the fault on node-1, and the
        // expected `unaffected` and `responding` nodes.
        for (nodes, fault, unaffected, responding) in [
            (
                "node-1 node-2 node-3",
                Fault::PowerOff,
                "node-2 node-3",
                "node-2 node-3",
            ),
            // A node with a slow link still responds, but no check runs on it.
            (
                "node-1 node-2 node-3:down",
                Fault::SlowLink,
                "node-2",
                "node-1 node-2",
            ),
            // The lab's only node is used despite its fault.
            ("node-1 not-in-lab", Fault::Isolate, "node-1", "node-1"),
        ] {
            let mut cluster = crate::snapshot::parse_snapshot(nodes);
            for node in cluster.nodes.values_mut() {
                node.address = Some([10, 0, 0, 1].into());
            }
            let found = Nodes::new(
                &record,
                &cluster,
                &Step {
                    fault,
                    host: record.hosts[0].clone(),
                },
            );
            let names = |nodes: Vec<Node>| {
                Vec::from_iter(nodes.into_iter().map(|node| node.name)).join(" ")
            };
            assert_eq!(
                [names(found.unaffected), names(found.responding)],
                [unaffected, responding]
            );
        }
    }
}
