//! Serves the API of a lab (a test cluster on one machine) on a loopback port, balanced over the
//! ready servers ([`caravel_client::balance`]).
//!
//! This runs as a separate process, `caravel lab balance`, which is also the DNS server of the
//! lab's simulated hosts ([`crate::network::resolver`]).

use crate::layout::Layout;
use crate::network::resolver;
use crate::record::Record;
use anyhow::Context as _;
use caravel_client::{Kubeconfig, balance};
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const POLL: Duration = Duration::from_millis(100);

/// Runs the load balancer and the DNS server until the future is dropped.
pub async fn run(layout: &Layout) -> anyhow::Result<()> {
    // The record has the lab's hosts and its API port.
    let record = Record::load(layout)?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, record.port))
        .await
        .with_context(|| format!("listen on 127.0.0.1:{}", record.port))?;
    let servers = watch::Sender::new(record.server_urls());
    tracing::info!(port = record.port, "balancing the API");
    let balancing = async {
        let end = CancellationToken::new();
        balance::run(vec![listener], servers.subscribe(), ca(layout).await, end).await;
    };
    tokio::select! {
        () = balancing => Ok(()),
        // Without the resolver the cluster works, but external names do not resolve. So log the
        // error and continue.
        () = async {
            if let Err(error) = resolver::run(&record).await {
                tracing::error!("the lab's resolver cannot run: {error:#}");
            }
            std::future::pending().await
        } => Ok(()),
    }
}

/// Waits until `lab up` has written the kubeconfig, and returns the cluster's CA from it.
async fn ca(layout: &Layout) -> String {
    loop {
        let text = tokio::fs::read_to_string(layout.kubeconfig()).await;
        if let Some(kubeconfig) = text.ok().and_then(|text| Kubeconfig::parse(&text).ok()) {
            return kubeconfig.ca;
        }
        tokio::time::sleep(POLL).await;
    }
}
