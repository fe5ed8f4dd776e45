//! The gatherer over `fake-nodes`: what it costs, how old the data is, and whether it is true.

use crate::fake_nodes::{Shared, load, many_files};
use crate::figures::summary;
use anyhow::{Context, Result};
use caravel_auth::{certificate, tls};
use caravel_gather::{Gatherer, Node, Progress};
use caravel_usage::{Usage, Usages};
use clap::Args as ClapArgs;
use nix::sys::resource::{UsageWho, getrusage};
use rustls::RootCertStore;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::time::sleep;

#[derive(ClapArgs)]
pub struct Args {
    /// The directory of `fake-nodes`
    #[arg(long)]
    dir: PathBuf,
    #[arg(long, default_value_t = 50)]
    pods: usize,
    /// Once everything is known
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

pub async fn run(args: Args) -> Result<()> {
    many_files()?;
    let nodes = nodes(&args.dir)?;
    let (usages, progress) = (Arc::new(Usages::default()), Arc::new(Progress::default()));
    let gatherer = Gatherer {
        readings: vec![usages.clone()],
        dialer: caravel_gather::Dialer::new(client(&Shared::below(&args.dir))?),
        progress: progress.clone(),
        hurry: Arc::default(),
        listener: None,
    };
    let (memory, started) = (resident()?, Instant::now());
    let there = nodes.clone();
    tokio::spawn(gatherer.run(move || there.clone()));
    while !progress.is_known() {
        sleep(Duration::from_millis(50)).await;
    }
    let known = started.elapsed();
    let (processor, since) = (processor()?, Instant::now());
    let mut ages = Vec::new();
    while since.elapsed().as_secs() < args.seconds {
        // Not in step with the nodes' own moments.
        sleep(Duration::from_millis(1730)).await;
        ages.extend(nodes.iter().filter_map(|node| {
            let usage = usages.of_node(&node.name)?.node()?;
            Some(age(&usage))
        }));
    }
    let spent = (self::processor()? - processor).as_secs_f64() / since.elapsed().as_secs_f64();
    let told = nodes
        .iter()
        .filter(|node| usages.of_node(&node.name).is_some());
    let told = told.count();
    let (right, wrong) = judged(&usages, &nodes, args.pods);
    let figures = json!({
        "cpu_percent": (spent * 1e4).round() / 1e2,
        "resident_mib": ((resident()? - memory) * 10.0).round() / 10.0,
        "known_after_s": (known.as_secs_f64() * 10.0).round() / 10.0,
        "nodes": nodes.len(),
        "told": told,
        "pods_within_5_percent": right,
        "pods_wrong": wrong,
        "age": summary(ages),
    });
    println!("{figures}");
    Ok(())
}

fn nodes(dir: &Path) -> Result<Vec<Node>> {
    let ports =
        std::fs::read_to_string(Shared::below(dir).ports).context("read the nodes' ports")?;
    let nodes = ports.lines().enumerate().map(|(index, port)| {
        Ok(Node {
            name: format!("node-{index}"),
            host: "127.0.0.1".into(),
            port: port.parse()?,
        })
    });
    nodes.collect()
}

fn client(shared: &Shared) -> Result<Arc<rustls::ClientConfig>> {
    let read = |path| std::fs::read_to_string(path).context("read the certificates");
    let mut roots = RootCertStore::empty();
    for ca in certificate::parse_pem(&read(&shared.ca)?) {
        roots.add(ca)?;
    }
    let config = rustls::ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(
            certificate::parse_pem(&read(&shared.certificate)?),
            PrivateKeyDer::from_pem_slice(read(&shared.key)?.as_bytes())?,
        )?;
    Ok(Arc::new(config))
}

fn age(usage: &Usage) -> Duration {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let told = Duration::from_millis(u64::try_from(usage.at).unwrap_or(0));
    now.unwrap_or_default().saturating_sub(told)
}

/// Pods whose rate is as their load, and those whose is not.
fn judged(usages: &Usages, nodes: &[Node], pods: usize) -> (usize, usize) {
    let (mut right, mut wrong) = (0, 0);
    for (index, node) in nodes.iter().enumerate() {
        let Some(window) = usages.of_node(&node.name) else {
            continue;
        };
        for pod in 0..pods {
            let namespace = format!("ns-{}", pod % 10);
            let containers = window.pod(&namespace, &format!("pod-{index}-{pod}"));
            let used = containers.and_then(|containers| Some(containers.first()?.usage.cpu_nanos));
            let (used, load) = (used.unwrap_or(0) as f64 / 1e6, load(pod) as f64);
            if (used - load).abs() <= load * 0.05 {
                right += 1;
            } else {
                wrong += 1;
            }
        }
    }
    (right, wrong)
}

fn processor() -> Result<Duration> {
    let used = getrusage(UsageWho::RUSAGE_SELF)?;
    let micros =
        |time: nix::sys::time::TimeVal| (time.tv_sec() * 1_000_000 + time.tv_usec()) as u64;
    Ok(Duration::from_micros(
        micros(used.user_time()) + micros(used.system_time()),
    ))
}

fn resident() -> Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next());
    Ok(kib.context("no VmRSS")?.parse::<f64>()? / 1024.0)
}
