//! `caravel ui`: serves the web UI on loopback, signed in with a kubeconfig, and opens a browser.
//!
//! The browser needs neither the cluster's CA nor the kubeconfig's secret, and the connection moves to another server if one dies.

pub mod embedded;
mod listener;
mod relay;

use crate::cli::UiArgs;
use crate::commands::member;
use anyhow::{Context as _, Result, bail};
use caravel_client::connect::{self, Credential};
use relay::Relay;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

pub async fn run(args: UiArgs) -> Result<()> {
    let kubeconfig = member::kubeconfig(&args.admin)?;
    let config = kubeconfig.config();
    if matches!(config.credential, Credential::Anonymous) {
        bail!(
            "the kubeconfig has no client certificate or token; to sign in with your identity provider, open {}/ui/",
            kubeconfig.server.trim_end_matches('/')
        );
    }
    // A cluster that cannot be reached is reported here, not in the browser.
    let version = connect::connect(&config).await?.apiserver_version().await;
    version.with_context(|| format!("connect to {}", kubeconfig.server))?;

    let balancer = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let server = format!("https://{}", balancer.local_addr()?);
    let identity = (kubeconfig.user.clone(), kubeconfig.server.clone());
    let connect = move || {
        let now = member::kubeconfig(&args.admin)?;
        if (&now.user, &now.server) != (&identity.0, &identity.1) {
            bail!("the kubeconfig's context has changed; start `caravel ui` again");
        }
        Ok(connect::client(&now.config(), &server)?)
    };
    let port = args.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.with_context(|| format!("listen on 127.0.0.1:{port}"))?;
    let (address, relay) = (
        listener.local_addr()?,
        Arc::new(Relay::new(Box::new(connect))?),
    );

    println!("http://{address}/ui/#key={}", relay.key());
    eprintln!(
        "Whoever opens this link on this machine acts as {}. Press Ctrl-C to stop.",
        kubeconfig.user
    );
    if args.no_browser || !open(&format!("http://{address}/ui/#ticket={}", relay.ticket())) {
        let port = address.port();
        eprintln!("From another computer, first run: ssh -L {port}:127.0.0.1:{port} THIS-MACHINE");
    }
    let (_servers, servers) = tokio::sync::watch::channel(config.servers.clone());
    tokio::select! {
        () = caravel_client::balance::run(vec![balancer], servers, config.ca.clone(), CancellationToken::new()) => {}
        () = listener::serve(listener, relay) => {}
        () = caravel_bootstrap::signals::terminated() => {}
    }
    Ok(())
}

/// Whether a browser was started.
fn open(url: &str) -> bool {
    let set = |name| std::env::var_os(name).filter(|it| !it.is_empty());
    let desktop = set("DISPLAY").or(set("WAYLAND_DISPLAY"));
    let Some(program) = set("BROWSER").or(desktop.map(|_| "xdg-open".into())) else {
        return false;
    };
    let mut browser = tokio::process::Command::new(program);
    browser.arg(url).process_group(0);
    browser
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    browser.spawn().is_ok()
}
