//! `caravel ui`: serves the web UI on loopback, signed in with a kubeconfig, and opens a browser.
//!
//! The browser's requests pass through a local relay, which adds the kubeconfig's credentials, and
//! then through a local load balancer. So the browser needs neither the cluster's CA nor the
//! credentials, and the UI keeps working if a server fails.

pub mod embedded;
mod listener;
mod relay;

use crate::cli::UiArgs;
use crate::commands::access::kubeconfig::load;
use anyhow::{Context as _, Result, bail};
use caravel_client::connect::{self, Credential};
use relay::Relay;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

pub async fn run(args: UiArgs) -> Result<()> {
    let kubeconfig = load::context(&args.admin)?;
    let config = kubeconfig.config();
    let session = match &config.credential {
        Credential::Session(session) if !session.is_anonymous() => session,
        _ => bail!(
            "the kubeconfig has no client certificate, token or exec plugin; to sign in with your identity provider, open {}/ui/",
            kubeconfig.server.trim_end_matches('/')
        ),
    };
    // Test the connection now, so that an unreachable cluster is reported in the terminal and not
    // in the browser.
    let version = connect::connect(&config).await?.apiserver_version().await;
    version.with_context(|| format!("connect to {}", kubeconfig.server))?;

    let balancer = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    // The load balancer can verify a server only by the cluster's CA and the server's address. The
    // load balancer is bypassed if the kubeconfig asks for another kind of verification.
    let (server, balanced_servers) = if session.has_custom_verification() {
        (kubeconfig.server.clone(), Vec::new())
    } else {
        (
            format!("https://{}", balancer.local_addr()?),
            config.servers.clone(),
        )
    };
    let client = connect::client(&config, &server)?;
    let original = kubeconfig.clone();
    // The relay calls this to reload the kubeconfig, and so renew its credentials.
    let reconnect = move || {
        Ok(connect::client(
            &load::reload(&args.admin, &original)?.config(),
            &server,
        )?)
    };
    let host = kubeconfig.server.trim_start_matches("https://");
    let cluster = format!("{} ({host})", kubeconfig.cluster);
    let port = args.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.with_context(|| format!("listen on 127.0.0.1:{port}"))?;
    let (address, relay) = (
        listener.local_addr()?,
        Arc::new(Relay::new(client, Box::new(reconnect), cluster)),
    );

    // The relay serves only a browser that presents this secret key.
    println!("http://{address}/ui/#key={}", relay.key());
    eprintln!(
        "Whoever opens this link on this machine acts as {}. Press Ctrl-C to stop.",
        kubeconfig.user
    );
    // The browser gets a one-time ticket instead of the key, because other users can read the
    // browser's command line.
    if args.no_browser || !open(&format!("http://{address}/ui/#ticket={}", relay.ticket())) {
        let port = address.port();
        eprintln!("From another computer, first run: ssh -L {port}:127.0.0.1:{port} THIS-MACHINE");
    }
    let (_servers_sender, servers) = tokio::sync::watch::channel(balanced_servers);
    tokio::select! {
        () = caravel_client::balance::run(vec![balancer], servers, config.ca.clone(), CancellationToken::new()) => {}
        () = listener::serve(listener, relay) => {}
        () = caravel_bootstrap::signals::terminated() => {}
    }
    Ok(())
}

/// Opens `url` in a browser, and returns whether one was started.
fn open(url: &str) -> bool {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let desktop = variable("DISPLAY").or(variable("WAYLAND_DISPLAY"));
    let Some(program) = variable("BROWSER").or(desktop.map(|_| "xdg-open".into())) else {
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
