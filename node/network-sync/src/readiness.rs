//! Keeps the host's firewall open for pods, and makes the node NotReady while a pod could not reach
//! DNS, the API or other pods.
//!
//! The full *probe* connects from temporary network namespaces that are attached to the bridge like
//! pods. It runs at startup, after a firewall change, and repeatedly while it fails. Between
//! probes, the host only queries its DNS server. No check needs an API server, so an outage or a
//! partition does not affect the result.
//!
//! Each iteration of `Readiness::run` has these steps:
//!
//! 1. `open_firewall` adds the node's rules to iptables.
//! 2. `until_configured` waits for the Service rules and the bridge.
//! 3. `probe` runs if it is due, or if DNS does not answer. `record_failure` makes the node
//!    NotReady once a fault has lasted.

pub(crate) mod residents;
mod verdict;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_exporter::warnings::Warning;
use caravel_host::{Backoff, spawn_blocking};
use caravel_network::Monitor;
use caravel_network::firewall;
use caravel_network::probe::{ProbeResults, Targets};
use caravel_network::services::DnsPorts;
use caravel_node_state::health::{self, Health, Part};
use caravel_node_state::phrases::UNCHECKED;
use caravel_supervisor::busy;
use k8s_openapi::api::core::v1::{Node, Service};
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::settings::Settings;
use crate::shared::bridge::PodNetworkWatch;
use crate::shared::netlink::Subscription;
use verdict::Fault;

/// The polling period. Polling finds changes to the legacy iptables, which send no notification.
const PERIOD: Duration = Duration::from_secs(30);
/// The period of the full probe. It is long because each run leaves a few lines in the kernel's
/// log.
const PROBE_PERIOD: Duration = Duration::from_secs(1800);
/// The delay after a notification, because a firewall makes many changes when it starts.
const DEBOUNCE: Duration = Duration::from_secs(1);
/// The back-off after a failed probe. Its first delay is short, because at startup the DNS server
/// may not be listening yet.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// If the Node is not Ready yet, keeps it NotReady until its first probe succeeds. A Node that is
/// already Ready has only restarted its daemon, and stays Ready.
pub fn require_probe(health: &watch::Sender<Health>, registered: &Node) {
    if !caravel_net::node::is_ready(registered) {
        health.send_modify(|health| {
            health.problems.insert(
                Part::Reachability,
                // `UNCHECKED` is "have not been reached from the pods' bridge yet".
                format!("cluster DNS and the API {UNCHECKED}"),
            );
        });
    }
}

/// Counts consecutive failures.
#[derive(Default)]
struct FailureStreak {
    first_at: Option<Instant>,
    count: u32,
}

impl FailureStreak {
    /// Adds a failure, and returns the number of failures and the time since the first.
    fn add_failure(&mut self) -> (u32, Duration) {
        let first_at = *self.first_at.get_or_insert(Instant::now());
        self.count = self.count.saturating_add(1);
        (self.count, first_at.elapsed())
    }
}

/// The state since the last successful probe.
#[derive(Default)]
struct Failures {
    all: FailureStreak,
    /// Only the consecutive `Blocked` faults, in which the host gets a response and a pod does
    /// not. They are counted separately, so that timeouts on an overloaded machine are not blamed
    /// on the firewall.
    blocked: FailureStreak,
    /// The warning that is shown instead of NotReady if `allow-blocked-pods` is set.
    notice: Option<Warning>,
}

#[derive(Clone)]
pub(crate) struct Readiness {
    pub settings: Arc<Settings>,
    /// The built-in pod network, which is `None` until its bridge is set up.
    pub network: PodNetworkWatch,
    pub services: Store<Service>,
    /// The ports to which the Service rules send DNS queries. It is `None` until those rules are
    /// applied.
    pub applied_dns_ports: watch::Sender<Option<DnsPorts>>,
    pub health: watch::Sender<Health>,
}

impl Readiness {
    pub async fn run(mut self) {
        let netlink = Subscription::new(Monitor::firewall());
        let mut last_outcome = None;
        // This is the time of the last successful probe. `None` makes a probe due.
        let mut probed_at: Option<Instant> = None;
        let mut failures = Failures::default();
        loop {
            let has_changed = self.open_firewall(&mut last_outcome).await;
            // `has_changed` covers only the iptables rules. A change to a native nftables table
            // shows only as a netlink notification, so a queued notification makes a probe due too.
            if netlink.drain() || has_changed {
                probed_at = None;
            }
            // Probes need the nftables rules for Services, whose first version needs an API server.
            // While waiting for those rules, keep reapplying the firewall rules.
            tokio::select! {
                biased;
                () = self.until_configured() => {}
                () = sleep(PERIOD) => continue,
                () = netlink.changed() => {
                    sleep(DEBOUNCE).await;
                    continue;
                }
            }

            // The supervisor reports this loop as stalled if the guard is held for too long.
            let stall_guard = busy();
            let targets = self.targets();
            let is_fresh = probed_at.is_some_and(|at| at.elapsed() < PROBE_PERIOD);
            let mut delay = PERIOD;
            // After a recent successful probe, one DNS query from the host is enough. Run the full
            // probe if there is no such probe, or if the query fails.
            if !is_fresh || !targets.resolves().await {
                if let Err(fault) = self.probe(&targets).await {
                    delay = self.record_failure(&fault, &mut failures).await;
                    probed_at = None;
                } else {
                    health::report(&self.health, Part::Reachability, None);
                    failures = Failures::default();
                    probed_at = Some(Instant::now());
                }
            }
            drop(stall_guard);
            // Wait for the next round. If the firewall or the bridge changes, probe again.
            tokio::select! {
                () = sleep(delay) => continue,
                () = netlink.changed() => sleep(DEBOUNCE).await,
                Ok(()) = self.network.changed() => {}
            }
            probed_at = None;
        }
    }

    /// Adds the node's rules to iptables. Returns whether the outcome differs from `last_outcome`.
    /// The outcome is a listing of the iptables rules, or an error message.
    async fn open_firewall(&self, last_outcome: &mut Option<String>) -> bool {
        let _stall_guard = busy();
        let needs = self.settings.firewall_needs();
        let result = spawn_blocking(move || firewall::allow(&needs)).await;
        let outcome = match &result {
            Ok(listing) => listing.clone(),
            Err(error) => error.to_string(),
        };
        let has_changed = last_outcome.as_ref() != Some(&outcome);
        if has_changed && let Err(error) = result {
            tracing::warn!(%error, "the node cannot add its rules to iptables");
        }
        *last_outcome = Some(outcome);
        has_changed
    }

    /// Waits for the Service rules and the bridge.
    async fn until_configured(&mut self) {
        let mut applied_dns_ports = self.applied_dns_ports.subscribe();
        drop(applied_dns_ports.wait_for(Option::is_some).await);
        // With a CNI plugin there is no bridge to wait for, and the probe connects only from the
        // host.
        if !self.settings.has_plugin_network() {
            drop(self.network.wait_for(Option::is_some).await);
        }
    }

    /// Reports the fault if it has lasted long enough, and returns the delay before the next probe.
    async fn record_failure(&self, fault: &Fault, failures: &mut Failures) -> Duration {
        tracing::debug!(?fault, "the probe of the pod network failed");
        let (total_count, total_duration) = failures.all.add_failure();
        let delay = RETRY.delay(total_count);
        // Blame the firewall only after several `Blocked` faults in a row.
        let (count, duration) = if matches!(fault, Fault::Blocked(_)) {
            failures.blocked.add_failure()
        } else {
            failures.blocked = FailureStreak::default();
            (total_count, total_duration)
        };
        if fault.is_persistent(count, duration) {
            self.report(fault, &mut failures.notice).await;
        }
        delay
    }

    /// Probes from the host first, and then as a pod. The firewall is blamed only if the host
    /// reaches a target that a pod does not.
    async fn probe(&self, targets: &Targets) -> Result<(), Fault> {
        let from_host = async || {
            let direct = Targets {
                api: self.settings.api_for_pods,
                ..targets.clone()
            };
            match direct.reach().await {
                ProbeResults::ALL => Ok(()),
                // Even the host itself gets no response from some target.
                reached => Err(Fault::Silent(reached)),
            }
        };
        from_host().await?;
        let Some(network) = self.network.borrow().clone() else {
            return Ok(());
        };
        match network.probe(targets).await {
            // `None` means that the pod range has no spare addresses for the probe.
            Ok(None | Some(ProbeResults::ALL)) => Ok(()),
            // Repeat the probe from the host, because the DNS server or the load balancer may have
            // exited meanwhile, which is not the firewall's fault.
            Ok(Some(reached)) => {
                from_host().await?;
                Err(Fault::Blocked(reached))
            }
            Err(error) => Err(Fault::NoProbe(error)),
        }
    }

    async fn report(&self, fault: &Fault, notice: &mut Option<Warning>) {
        let needs = self.settings.firewall_needs();
        // Find the commands that would open the netfilter hooks at which pods are blocked.
        let hooks = fault.hooks();
        let commands = spawn_blocking(move || firewall::remedy(&needs, &hooks)).await;
        let message = fault.message(&commands);
        if self.settings.allow_blocked_pods && matches!(fault, Fault::Blocked(_)) {
            let remedy = "the node stays Ready, since allow-blocked-pods is set";
            *notice = Some(Warning::notice(message, remedy));
            health::report(&self.health, Part::Reachability, None);
        } else {
            *notice = None;
            health::report(&self.health, Part::Reachability, Some(message));
        }
    }

    /// Returns what to probe. The API is probed at the address of its Service, as pods reach it. If
    /// an edit has made that Service unusable, the node's load balancer is probed directly, so that
    /// one edit cannot make every node NotReady.
    fn targets(&self) -> Targets {
        let settings = &self.settings;
        let service = self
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
            dns: settings.cni.dns.then(|| settings.nameserver()),
            name: format!("kubernetes.default.svc.{}", settings.cluster_domain),
            api: api.unwrap_or(settings.api_for_pods),
        }
    }
}
