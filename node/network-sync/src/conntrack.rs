//! Watches how full the node's conntrack table is, stops the new connections of a pod that holds
//! too much of it, and reports that on the pod. [`limits`] defines the limit.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_host::spawn_blocking;
use caravel_network::services::Nft;
use caravel_network::services::limits::{self, Excess, Fill, Holder, PodIps, Role};
use caravel_network::{Firewall as _, FirewallError, RuleDiff};
use caravel_node_state::events::Events;
use caravel_node_state::pods::Pods;
use caravel_pod::policy_feed::Peer;
use tokio::time::{Instant, sleep};

use crate::settings::Settings;
use crate::shared::warnings::{NodeEvents, Warnings};

/// How often the table's fill is read while it is below a quarter, and above that.
const IDLE_PERIOD: Duration = Duration::from_secs(1);
const BUSY_PERIOD: Duration = Duration::from_millis(250);
/// How often the entries are counted again while their total hardly changes.
const COUNT_PERIOD: Duration = Duration::from_secs(10);
/// How often the rules are written again, and a pod's Event is repeated.
const REFRESH_PERIOD: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct ConntrackLimits {
    pub settings: Arc<Settings>,
    pub pods: Pods,
    pub events: Events,
}

/// The state of one refresh period.
#[derive(Default)]
struct Period {
    /// When the entries were last counted, and their total at that time.
    counted: Option<(Instant, u64)>,
    blocked: Option<BTreeSet<(Role, IpAddr)>>,
    reported: BTreeSet<Holder>,
    failures: BTreeSet<String>,
}

impl ConntrackLimits {
    pub async fn run(self) {
        let node_events = NodeEvents::new(&self.settings.name, &self.events);
        let mut warnings = Warnings::default();
        loop {
            // The kernel has no table until the Service rules exist. A size of 0 means no limit.
            let Some(Fill { max, .. }) = Fill::read().ok().filter(|fill| fill.max > 0) else {
                sleep(IDLE_PERIOD).await;
                continue;
            };
            let (started, mut period) = (Instant::now(), Period::default());
            if let Err(error) = apply(limits::rate_script(self.settings.cluster_cidr, max)).await {
                period.failures.insert(error.to_string());
            }
            while started.elapsed() < REFRESH_PERIOD
                && let Ok(fill) = Fill::read()
                && fill.max == max
            {
                self.check(fill, &mut period).await;
                let failure = period.failures.first().map(|cause| {
                    let remedy = "the network works without them; use a kernel with nft_limit and nf_conntrack_netlink";
                    (format!("the pods' conntrack limits are not fully in force: {cause}"), remedy.to_owned())
                });
                warnings.set(
                    &node_events,
                    "ConntrackLimitsFailed",
                    Vec::from_iter(failure),
                );
                let is_idle = fill.count < max / 4;
                sleep(if is_idle { IDLE_PERIOD } else { BUSY_PERIOD }).await;
            }
        }
    }

    async fn check(&self, fill: Fill, period: &mut Period) {
        let is_current = |(at, count): (Instant, u64)| {
            at.elapsed() < COUNT_PERIOD && count.abs_diff(fill.count) < fill.max / 64
        };
        if period.counted.is_some_and(is_current) {
            return;
        }
        // The previous rules stay until all pods are known.
        let Some(pods) = self.pod_ips() else {
            return;
        };
        period.counted = Some((Instant::now(), fill.count));
        let (pods, observed) = spawn_blocking(move || {
            let observed = Excess::observe(&pods, fill);
            (pods, observed)
        })
        .await;
        let excess = match observed {
            Ok(excess) => excess,
            Err(error) => {
                period.failures.insert(format!("list the entries: {error}"));
                return;
            }
        };
        let blocked = excess.addresses(&pods);
        if period.blocked.as_ref() != Some(&blocked) {
            let script = limits::blocking_script(self.settings.cluster_cidr, &blocked);
            if let Err(error) = apply(script).await {
                period.failures.insert(error.to_string());
                return;
            }
            period.blocked = Some(blocked);
        }
        for (holder, entries) in &excess.limited {
            if period.reported.insert(holder.clone()) {
                self.report(holder, *entries, fill.max);
            }
        }
        if let Err(error) = spawn_blocking(move || excess.purge(&pods)).await {
            period.failures.insert(format!("delete entries: {error}"));
        }
    }

    /// Pods on the host network have no IP of their own, and are left out.
    fn pod_ips(&self) -> Option<PodIps> {
        let mut pods = PodIps::new();
        for view in self.pods.all()? {
            if let Some(peer) = Peer::of(&view.pod) {
                pods.extend(peer.ips().map(|ip| (ip, view.uid.clone())));
            }
        }
        Some(pods)
    }

    fn report(&self, (uid, role): &Holder, entries: u64, max: u64) {
        let Some(view) = self.pods.by_uid(uid) else {
            return;
        };
        let direction = match role {
            Role::Client => "outgoing",
            Role::Server => "incoming",
        };
        let message = format!(
            "The pod's {direction} connections hold {entries} of the node's {max} conntrack entries, so new ones are dropped. Close some, or raise net.netfilter.nf_conntrack_max on node {}",
            self.settings.name
        );
        let about = kube::Resource::object_ref(&*view.pod, &());
        self.events.warn(about, "ConnectionLimitReached", message);
    }
}

async fn apply(script: String) -> Result<(), FirewallError> {
    spawn_blocking(move || Nft.apply(&RuleDiff { script })).await
}
