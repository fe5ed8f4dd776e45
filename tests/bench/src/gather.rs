//! Benchmarks the `Gatherer`, which scrapes resource usage from nodes, against the simulated nodes
//! of the `fake-nodes` command. It reports the gatherer's CPU and memory use, the age of the
//! scraped data, and whether that data is accurate.
//!
//! `--seconds` is the duration of the measurement, which begins once every node has been scraped.

use crate::fake_nodes::{SharedFiles, pod_millicores, raise_open_file_limit};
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
    raise_open_file_limit()?;
    let nodes = nodes(&args.dir)?;
    let (usages, progress) = (Arc::new(Usages::default()), Arc::new(Progress::default()));
    let gatherer = Gatherer {
        handlers: vec![usages.clone()],
        dialer: caravel_gather::Dialer::new(tls_config(&SharedFiles::in_directory(&args.dir))?),
        progress: progress.clone(),
        extra_round: Arc::default(),
        listener: None,
    };
    let (memory_before, started) = (resident_mib()?, Instant::now());
    let targets = nodes.clone();
    tokio::spawn(gatherer.run(move || targets.clone()));
    // Wait until every node has been scraped twice or has failed.
    while !progress.is_known() {
        sleep(Duration::from_millis(50)).await;
    }
    let warm_up = started.elapsed();
    let (cpu_before, since) = (cpu_time()?, Instant::now());
    let mut ages = Vec::new();
    while since.elapsed().as_secs() < args.seconds {
        // The odd interval keeps the samples from falling into step with the nodes' scrapes.
        sleep(Duration::from_millis(1730)).await;
        ages.extend(nodes.iter().filter_map(|node| {
            let usage = usages.of_node(&node.name)?.node()?;
            Some(age(&usage))
        }));
    }
    let cpu_share = (cpu_time()? - cpu_before).as_secs_f64() / since.elapsed().as_secs_f64();
    let reporting = nodes
        .iter()
        .filter(|node| usages.of_node(&node.name).is_some());
    let reporting = reporting.count();
    let (right, wrong) = count_accurate(&usages, &nodes, args.pods);
    let figures = json!({
        "cpu_percent": (cpu_share * 1e4).round() / 1e2,
        "resident_mib": ((resident_mib()? - memory_before) * 10.0).round() / 10.0,
        "known_after_s": (warm_up.as_secs_f64() * 10.0).round() / 10.0,
        "nodes": nodes.len(),
        // The number of nodes with usage data.
        "told": reporting,
        "pods_within_5_percent": right,
        "pods_wrong": wrong,
        "age": summary(ages),
    });
    println!("{figures}");
    Ok(())
}

fn nodes(dir: &Path) -> Result<Vec<Node>> {
    let ports = std::fs::read_to_string(SharedFiles::in_directory(dir).ports)
        .context("read the nodes' ports")?;
    let nodes = ports.lines().enumerate().map(|(index, port)| {
        Ok(Node {
            name: format!("node-{index}"),
            host: "127.0.0.1".into(),
            port: port.parse()?,
        })
    });
    nodes.collect()
}

fn tls_config(shared: &SharedFiles) -> Result<Arc<rustls::ClientConfig>> {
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
    let measured_at = Duration::from_millis(u64::try_from(usage.at).unwrap_or(0));
    now.unwrap_or_default().saturating_sub(measured_at)
}

/// Counts the pods whose reported CPU usage is within 5% of their simulated usage, and the pods for
/// which it is not.
fn count_accurate(usages: &Usages, nodes: &[Node], pods: usize) -> (usize, usize) {
    let (mut right, mut wrong) = (0, 0);
    for (index, node) in nodes.iter().enumerate() {
        let Some(window) = usages.of_node(&node.name) else {
            continue;
        };
        for pod in 0..pods {
            let namespace = format!("ns-{}", pod % 10);
            let containers = window.pod(&namespace, &format!("pod-{index}-{pod}"));
            let used = containers.and_then(|containers| Some(containers.first()?.usage.cpu_nanos));
            let reported = used.unwrap_or(0) as f64 / 1e6;
            let simulated = pod_millicores(pod) as f64;
            if (reported - simulated).abs() <= simulated * 0.05 {
                right += 1;
            } else {
                wrong += 1;
            }
        }
    }
    (right, wrong)
}

fn cpu_time() -> Result<Duration> {
    let used = getrusage(UsageWho::RUSAGE_SELF)?;
    let micros =
        |time: nix::sys::time::TimeVal| (time.tv_sec() * 1_000_000 + time.tv_usec()) as u64;
    Ok(Duration::from_micros(
        micros(used.user_time()) + micros(used.system_time()),
    ))
}

fn resident_mib() -> Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next());
    Ok(kib.context("no VmRSS")?.parse::<f64>()? / 1024.0)
}
