//! Offers a tunnel to each of the node's servers, and keeps the accepted tunnels open (ADR 64).
//!
//! A *tunnel* is a connection that the node opens to a server, and through which the server calls
//! the node's API. A server accepts a tunnel only if it cannot reach the node directly, for example
//! because the node is behind NAT. Offers are repeated periodically, since the direct route can
//! break or recover at any time. They are also repeated as soon as a tunnel closes.
//!
//! `run` keeps one `keep_offering` loop for each server, and that loop calls `offer`.

use anyhow::Context as _;
use caravel_client::{Config, connect, describe};
use caravel_host::Backoff;
use caravel_tunnel::node::{self, Outcome, Tunnel};
use caravel_tunnel::protocol::{MAX_TUNNELS, Offer};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::StatusCode;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first retry delay after a failure. It doubles up to `MAX_RETRY`.
const FIRST_RETRY: Duration = Duration::from_millis(100);
const MAX_RETRY: Duration = Duration::from_secs(3);
/// The retry delay for a server that does not accept tunnels, such as one of an older release.
const UNSUPPORTED_RETRY: Duration = Duration::from_secs(30);

struct OpenTunnel {
    server: String,
    id: u64,
    tunnel: Tunnel,
}

pub(crate) struct Tunnels<'a> {
    config: &'a Config,
    /// The address of the node's own kubelet API, to which the tunnels are connected.
    api: SocketAddr,
    open: Mutex<Vec<OpenTunnel>>,
    /// The servers' public URLs, as last reported by any server.
    public: watch::Sender<Vec<String>>,
}

impl<'a> Tunnels<'a> {
    pub fn new(config: &'a Config, port: u16, public: watch::Sender<Vec<String>>) -> Self {
        Self {
            config,
            api: ([127, 0, 0, 1], port).into(),
            open: Mutex::default(),
            public,
        }
    }

    /// Offers tunnels until the sender of `servers` is dropped. `refused` has the addresses of
    /// outdated servers, which still run the old cluster that a restore or reset has replaced.
    /// These servers get no tunnel (ADR 52).
    pub async fn run(
        &self,
        mut servers: watch::Receiver<Vec<String>>,
        mut refused: watch::Receiver<Vec<String>>,
    ) {
        let mut loops = FuturesUnordered::new();
        // Each server has a loop that makes the offers. Dropping a server's guard cancels its loop.
        let mut guards = BTreeMap::new();
        loop {
            let urls = without_refused(&servers.borrow_and_update(), &refused.borrow_and_update());
            // Stop the loops and close the tunnels of the servers that are no longer listed.
            guards.retain(|url, _| urls.contains(url));
            self.open
                .lock()
                .retain(|entry| urls.contains(&entry.server));
            for url in urls {
                guards.entry(url.clone()).or_insert_with(|| {
                    let stop = CancellationToken::new();
                    let offering = Box::pin(self.keep_offering(url));
                    loops.push(stop.clone().run_until_cancelled_owned(offering));
                    stop.drop_guard()
                });
            }
            tokio::select! {
                changed = servers.changed() => if changed.is_err() { return },
                Ok(()) = refused.changed() => {}
                // Polling `loops` is what runs the servers' loops.
                Some(_) = loops.next() => {}
            }
        }
    }

    async fn keep_offering(&self, server: String) {
        let mut backoff = Backoff::new(FIRST_RETRY, MAX_RETRY);
        let mut last_warning = String::new();
        loop {
            // Wait until the node's API listens. A machine whose disk was cloned from another node
            // never starts its API, so this wait keeps the clone from taking over the original
            // node's tunnels.
            while caravel_host::net::connect(self.api).await.is_err() {
                sleep(FIRST_RETRY).await;
            }
            let mut retry = backoff.next_delay();
            match self.offer(&server).await {
                Ok((period, close_signals)) => {
                    last_warning.clear();
                    let began = Instant::now();
                    // Wait for the period, with a jitter, or until one of the tunnels closes.
                    let closed = close_signals.iter().map(CancellationToken::cancelled);
                    let mut closed = FuturesUnordered::from_iter(closed);
                    tokio::select! {
                        () = sleep(period.mul_f64(caravel_host::random::range(0.8..1.0))) => {}
                        Some(()) = closed.next() => {}
                    }
                    // A tunnel that closes at once counts as a failure, so the back-off keeps
                    // growing.
                    if began.elapsed() > MAX_RETRY {
                        backoff.reset();
                        retry = backoff.next_delay();
                    }
                }
                // Warn only once the back-off is at its maximum, because the first failures usually
                // mean that the server is restarting.
                Err(error) if retry == MAX_RETRY && last_warning != describe(&error) => {
                    last_warning = describe(&error);
                    tracing::warn!(server, "cannot offer a tunnel: {last_warning}");
                }
                Err(error) => {
                    tracing::debug!(server, "cannot offer a tunnel: {}", describe(&error))
                }
            }
            sleep(retry).await;
        }
    }

    /// Makes one offer. Returns the time until the next one, and a token for each tunnel that the
    /// server may rely on, which is cancelled when that tunnel closes.
    async fn offer(&self, server: &str) -> anyhow::Result<(Duration, Vec<CancellationToken>)> {
        let stream =
            timeout(CONNECT_TIMEOUT, Box::pin(connect::tls(self.config, server))).await??;
        // The node may know one server by two URLs. So the offer lists all open tunnels, and the
        // server declines if it has one of them. It does not say which, so all of them are watched.
        let (open_ids, mut close_signals): (Vec<_>, Vec<_>) = {
            let mut open = self.open.lock();
            open.retain(|entry| !entry.tunnel.closed().is_cancelled());
            (open
                .iter()
                .map(|entry| (entry.id, entry.tunnel.closed().clone())))
            .unzip()
        };
        anyhow::ensure!(open_ids.len() < MAX_TUNNELS, "too many tunnels are open");
        let id = caravel_host::random::value();
        let (host, offer) = (connect::authority(server)?, Offer { id, open: open_ids });
        let offering = Box::pin(node::offer(stream, &host, &offer, self.api));
        // The server's `advice` has the time until the next offer, and the servers' public URLs.
        let advice = match timeout(RESPONSE_TIMEOUT, offering)
            .await
            .context("no response")??
        {
            Outcome::Accepted(tunnel, advice) => {
                tracing::info!(server, "opened a tunnel: the server cannot reach this node");
                // Now the node knows which tunnel this server relies on.
                close_signals = vec![tunnel.closed().clone()];
                let server = server.to_owned();
                self.open.lock().push(OpenTunnel { server, id, tunnel });
                advice
            }
            Outcome::NotNeeded(advice) => advice,
            Outcome::Refused(status @ (StatusCode::FORBIDDEN | StatusCode::NOT_FOUND)) => {
                tracing::debug!(server, %status, "the server does not accept tunnels from this node");
                return Ok((UNSUPPORTED_RETRY, Vec::new()));
            }
            Outcome::Refused(status) => anyhow::bail!("the server responded {status}"),
        };
        self.public.send_replace(advice.servers);
        Ok((advice.period, close_signals))
    }
}

fn without_refused(urls: &[String], refused: &[String]) -> Vec<String> {
    let is_refused =
        |url: &str| connect::authority(url).is_ok_and(|authority| refused.contains(&authority));
    urls.iter()
        .filter(|url| !is_refused(url))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_of_a_replaced_cluster_gets_no_tunnel() {
        let urls = ["https://192.0.2.1:6443", "https://[2001:db8::1]:6443"].map(String::from);
        assert_eq!(without_refused(&urls, &[]), urls);
        assert_eq!(
            without_refused(&urls, &["192.0.2.1:6443".into()]),
            urls[1..]
        );
        assert_eq!(
            without_refused(&urls, &["[2001:db8::1]:6443".into()]),
            urls[..1]
        );
    }
}
