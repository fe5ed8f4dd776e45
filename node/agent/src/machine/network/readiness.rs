//! Keeps the host's firewall open for pods, and makes the node NotReady while a pod would have no DNS, no API or no neighbours.
//!
//! The probe from the bridge runs at the start, when a firewall changes and while it fails; in between, the host only asks its DNS
//! server. Nothing here depends on an API server, so a dead one or a partition changes nothing.

mod verdict;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_exporter::warnings::Warning;
use caravel_network::Monitor;
use caravel_network::firewall::{self, Needs};
use caravel_network::probe::{ProbeResults, Targets};
use k8s_openapi::api::core::v1::Node;
use kube::runtime::reflector::ObjectRef;
use tokio::time::{Instant, sleep};

use super::kernel::Events;
use super::warnings::Warnings;
use crate::context::NodeContext;
use crate::machine::health::{self, Part};
use crate::spawn::blocking;
use verdict::Fault;

const UNCHECKED: &str = "cluster DNS and the API have not been reached from the pods' bridge yet";
/// Finds changes of the legacy iptables, which send no notification.
const PERIOD: Duration = Duration::from_secs(30);
/// Each probe from the bridge leaves a few lines in the kernel's log.
const PROBE_PERIOD: Duration = Duration::from_secs(1800);
/// A firewall that starts makes many changes.
const SETTLE: Duration = Duration::from_secs(1);
/// Doubles with each failure. At the start, the DNS server may be a moment away from listening.
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LONGEST_RETRY: Duration = Duration::from_secs(5);

/// A node that is not Ready yet becomes so only after its first probe. One that is stays so: its daemon has only restarted.
pub(crate) fn start(
    context: Arc<NodeContext>,
    registered: &Node,
) -> impl Future<Output = ()> + use<> {
    if !caravel_net::node::is_ready(registered) {
        context.health.send_modify(|health| {
            health
                .problems
                .insert(Part::Reachability, UNCHECKED.to_owned());
        });
    }
    async move {
        let both = async { tokio::join!(keep(&context), report_residents(&context)) };
        context.shutdown.run_until_cancelled(Box::pin(both)).await;
    }
}

async fn keep(context: &NodeContext) {
    let events = Events::new(Monitor::firewall());
    let mut listing = None;
    let mut probed_at: Option<Instant> = None;
    let mut failing: Option<(Instant, u32)> = None;
    let mut blocked: Option<(Instant, u32)> = None;
    let mut notice = None;
    let mut network = context.network.clone();
    loop {
        let needs = needs(context);
        let found =
            blocking(move || firewall::allow(&needs).map_err(|error| error.to_string())).await;
        // Not only the node's own changes: a native nftables table is not in the listing.
        if events.drain() {
            probed_at = None;
        }
        if listing.as_ref() != Some(&found) {
            if let Err(error) = &found {
                tracing::warn!(%error, "the node cannot add its rules to iptables");
            }
            listing = Some(found);
            probed_at = None;
        }
        let mut translated = context.config.residents.translated_to.subscribe();
        let can_probe = async {
            drop(translated.wait_for(Option::is_some).await);
            // On a plugin's network only the host is probed.
            if !context.config.has_plugin_network() {
                drop(network.wait_for(Option::is_some).await);
            }
        };
        // That takes a server, and the firewall must stay open without one.
        tokio::select! {
            biased;
            () = can_probe => {}
            () = sleep(PERIOD) => continue,
            () = events.changed() => {
                sleep(SETTLE).await;
                continue;
            }
        }

        let targets = targets(context);
        let is_fresh = probed_at.is_some_and(|at| at.elapsed() < PROBE_PERIOD);
        let mut pause = PERIOD;
        if !is_fresh || !targets.resolves().await {
            if let Err(fault) = probe(context, &targets).await {
                let (since, rounds) = failing.get_or_insert((Instant::now(), 0));
                *rounds = rounds.saturating_add(1);
                pause = LONGEST_RETRY.min(FIRST_RETRY * (1 << (*rounds - 1).min(8)));
                tracing::debug!(?fault, "the probe of the pod network failed");
                // Rounds that a busy machine explains do not count against the firewall.
                let (since, rounds) = if matches!(fault, Fault::Blocked(_)) {
                    let (since, rounds) = blocked.get_or_insert((Instant::now(), 0));
                    *rounds = rounds.saturating_add(1);
                    (*since, *rounds)
                } else {
                    blocked = None;
                    (*since, *rounds)
                };
                if fault.is_established(rounds, since.elapsed()) {
                    report(context, &fault, &mut notice).await;
                }
                probed_at = None;
            } else {
                health::report(&context.health, Part::Reachability, None);
                notice = None;
                failing = None;
                blocked = None;
                probed_at = Some(Instant::now());
            }
        }
        tokio::select! {
            () = sleep(pause) => continue,
            () = events.changed() => sleep(SETTLE).await,
            Ok(()) = network.changed() => {}
        }
        probed_at = None;
    }
}

async fn probe(context: &NodeContext, targets: &Targets) -> Result<(), Fault> {
    let from_host = async || {
        let direct = Targets {
            api: context.config.api_for_pods,
            ..targets.clone()
        };
        match direct.reach().await {
            ProbeResults::ALL => Ok(()),
            reached => Err(Fault::Silent(reached)),
        }
    };
    from_host().await?;
    let Some(network) = context.network.borrow().clone() else {
        return Ok(());
    };
    match network.probe(targets).await {
        Ok(None | Some(ProbeResults::ALL)) => Ok(()),
        // Asked again: a process may have exited meanwhile.
        Ok(Some(reached)) => from_host().await.and(Err(Fault::Blocked(reached))),
        Err(error) => Err(Fault::NoProbe(error.to_string())),
    }
}

async fn report(context: &NodeContext, fault: &Fault, notice: &mut Option<Warning>) {
    let (needs, hooks) = (needs(context), fault.hooks());
    let commands = blocking(move || firewall::remedy(&needs, &hooks)).await;
    let mut problem = Some(fault.message(&commands));
    let allowed = problem
        .take_if(|_| context.config.allow_blocked_pods && matches!(fault, Fault::Blocked(_)));
    let remedy = "the node stays Ready, since allow-blocked-pods is set";
    *notice = allowed.map(|message| Warning::notice(message, remedy));
    health::report(&context.health, Part::Reachability, problem);
}

pub(super) fn needs(context: &NodeContext) -> Needs {
    Needs {
        pods: context.config.cluster_cidr,
        bridge: context.config.bridge.clone(),
        dns: context.config.cluster_dns,
        api_port: context.config.api_for_pods.port(),
    }
}

/// The API is tried at the address of its Service, as pods reach it. An edit of that Service must not fail every node.
fn targets(context: &NodeContext) -> Targets {
    let config = &context.config;
    let service = context
        .services
        .get(&ObjectRef::new("kubernetes").within("default"));
    let api = service.and_then(|service| {
        let spec = service.spec.as_ref()?;
        let https = spec
            .ports
            .iter()
            .flatten()
            .find(|port| port.name.as_deref() == Some("https"))?;
        let ip = spec.cluster_ip.as_ref()?.parse().ok()?;
        Some(SocketAddr::new(ip, u16::try_from(https.port).ok()?))
    });
    Targets {
        dns: config.nameserver(),
        name: format!("kubernetes.default.svc.{}", config.cluster_domain),
        api: api.unwrap_or(config.api_for_pods),
    }
}

/// Pods work without the Ingress proxy, so its failure is only a warning.
async fn report_residents(context: &NodeContext) {
    let mut failures = context.config.residents.failures.subscribe();
    let mut warnings = Warnings::default();
    loop {
        let mut current = failures.borrow_and_update().clone();
        let describe = |(command, error)| format!("`caravel {command}` keeps exiting: {error}");
        let ingress = current.remove_entry("ingress").map(describe);
        let remedy = |message| (message, "see the node's log".to_owned());
        warnings.set(
            context,
            "IngressProxyFailed",
            Vec::from_iter(ingress.map(remedy)),
        );
        let problems: Vec<String> = current.into_iter().map(describe).collect();
        let problem = (!problems.is_empty()).then(|| problems.join("; "));
        health::report(&context.health, Part::Residents, problem);
        if failures.changed().await.is_err() {
            return;
        }
    }
}
