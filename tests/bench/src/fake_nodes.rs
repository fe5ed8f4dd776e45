//! Fake nodes for benchmarking the metrics gatherer. Each node listens on its own port, and serves
//! `/metrics/resource` for pods with a known load.
//!
//! The first `--dead` nodes accept connections, but never respond.

use anyhow::{Context, Result};
use bytes::Bytes;
use caravel_auth::{Authority, authority::DEFAULT_ISSUER, tls};
use clap::Args as ClapArgs;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::convert::Infallible;
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

#[derive(ClapArgs)]
pub struct Args {
    /// Where the gatherer finds the nodes and its certificate
    #[arg(long)]
    dir: PathBuf,
    #[arg(long, default_value_t = 1000)]
    nodes: usize,
    #[arg(long, default_value_t = 50)]
    pods: usize,
    /// So many of them take connections and never say a word
    #[arg(long, default_value_t = 0)]
    dead: usize,
}

pub fn pod_millicores(pod: usize) -> u64 {
    20 * (1 + pod as u64 % 10)
}

/// The files that the fake nodes share with the gatherer: the nodes' ports, one per line, the CA,
/// and the gatherer's client certificate and key.
pub struct SharedFiles {
    pub ports: PathBuf,
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl SharedFiles {
    pub fn in_directory(dir: &Path) -> Self {
        Self {
            ports: dir.join("ports"),
            ca: dir.join("ca.pem"),
            certificate: dir.join("client.pem"),
            key: dir.join("client.key"),
        }
    }
}

/// Raises the limit on open files to its maximum. Each node and each connection needs a socket,
/// which exceeds a shell's default limit.
pub fn raise_open_file_limit() -> Result<()> {
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit).context("allow more open files")
}

pub async fn run(args: Args) -> Result<()> {
    raise_open_file_limit()?;
    let authority = Authority::create(DEFAULT_ISSUER)?;
    let serving = authority.issue_server(&[], &[IpAddr::V4(Ipv4Addr::LOCALHOST)])?;
    let acceptor = TlsAcceptor::from(tls::server_config(&serving.cert_pem, &serving.key_pem)?);
    let mut ports = String::new();
    for node in 0..args.nodes {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        writeln!(ports, "{}", listener.local_addr()?.port())?;
        let acceptor = (node >= args.dead).then(|| acceptor.clone());
        tokio::spawn(serve(listener, acceptor, node, args.pods));
    }
    let client = authority.issue_kubelet_client()?;
    let shared = SharedFiles::in_directory(&args.dir);
    std::fs::write(&shared.ca, authority.ca_pem())?;
    std::fs::write(&shared.certificate, client.cert_pem)?;
    std::fs::write(&shared.key, client.key_pem)?;
    // Write the ports file last, so that a process that waits for it finds the other files too.
    std::fs::write(&shared.ports, ports)?;
    std::future::pending().await
}

/// Accepts the connections of one node. A dead node has no `acceptor`, and only keeps its
/// connections open.
async fn serve(listener: TcpListener, acceptor: Option<TlsAcceptor>, node: usize, pods: usize) {
    let mut silent = Vec::new();
    while let Ok((stream, _)) = listener.accept().await {
        match &acceptor {
            Some(acceptor) => {
                tokio::spawn(answer(stream, acceptor.clone(), node, pods));
            }
            None => silent.push(stream),
        }
    }
}

async fn answer(stream: TcpStream, acceptor: TlsAcceptor, node: usize, pods: usize) {
    let _ = stream.set_nodelay(true);
    let Ok(stream) = acceptor.accept(stream).await else {
        return;
    };
    let service = service_fn(|_: Request<Incoming>| async move {
        Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(metrics_text(
            node, pods,
        )))))
    });
    let connection = hyper::server::conn::http1::Builder::new();
    let _ = connection
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

/// Builds the response for `/metrics/resource`, in the format of a real node.
fn metrics_text(node: usize, pods: usize) -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let now = now.unwrap_or(Duration::ZERO);
    // The CPU counters grow with the clock. The modulus keeps them small.
    let (seconds, at) = (now.as_secs_f64() % 1e7, now.as_millis());
    let mut text = String::with_capacity(pods * 700);
    let families = [
        "container_cpu_usage_seconds_total",
        "container_memory_working_set_bytes",
        "container_start_time_seconds",
        "pod_cpu_usage_seconds_total",
        "pod_memory_working_set_bytes",
    ];
    for family in families {
        let _ = writeln!(text, "# HELP {family} [STABLE] x\n# TYPE {family} gauge");
        for pod in 0..pods {
            let container = if family.starts_with("container_") {
                "container=\"main\","
            } else {
                ""
            };
            let labels = format!(
                "{container}namespace=\"ns-{}\",pod=\"pod-{node}-{pod}\"",
                pod % 10
            );
            let _ = match family {
                "container_cpu_usage_seconds_total" | "pod_cpu_usage_seconds_total" => writeln!(
                    text,
                    "{family}{{{labels}}} {:.9} {at}",
                    seconds * pod_millicores(pod) as f64 / 1000.0
                ),
                "container_start_time_seconds" => {
                    writeln!(text, "{family}{{{labels}}} 1000.000000000")
                }
                // Memory.
                _ => writeln!(text, "{family}{{{labels}}} {} {at}", 4096 * (1000 + pod)),
            };
        }
    }
    let _ = writeln!(
        text,
        "node_cpu_usage_seconds_total {seconds:.9} {at}\nnode_memory_working_set_bytes 1000000000 {at}\nresource_scrape_error 0"
    );
    text
}
