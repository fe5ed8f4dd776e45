//! Reconciles the ACME certificates of one namespace: reports problems as events, and works on at
//! most one order.
//!
//! The namespace's [`Records`] are stored in `kube-system`. They have its unfinished (*open*)
//! orders, and a `ledger` of its past orders, back-offs and validated hosts.
//!
//! [`reconcile`] works in three stages:
//!
//! 1. `observe` finds the Ingresses and Gateways that request certificates. It plans one [`Step`]
//!    for each certificate: order it, ask the CA when to renew it, or wait.
//! 2. The events are sent, and the time of the next reconcile is computed.
//! 3. The most urgent step that needs the CA is carried out. The next reconcile then follows at
//!    once, for the remaining steps.

use std::collections::HashMap;
use std::time::Duration;

use caravel_api::time::after;
use caravel_api::{ApiError, ObjectName};
use caravel_controllers::network::acme::{gateway_owners, ingress_owner, requesters};
use caravel_controllers::{Cluster, EventRecord};
use caravel_ingress_rules::acme::reason::{FAILED, NOT_CONFIGURED, NOT_OWNED, PENDING};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use tokio::time::{Instant, sleep};

use crate::config::Config;
use crate::context::{Context, IDENTITY, digest};
use crate::issuance::Issuance;
use crate::ledger::MINUTE;
use crate::open_orders::OpenOrders;
use crate::plan::{self, Step};
use crate::records::{self, Records};
use crate::renewal_info;
use crate::secret::{self, SecretContent};
use crate::wanted::{self, Owner, Ownership, WantedCertificate};

/// The seconds after which an event is sent again, because events expire after an hour. It is also
/// the longest time between reconciles, in case the clock is corrected.
const EVENT_REPEAT_SECONDS: i64 = 30 * MINUTE;
/// The seconds between reconciles of a namespace that waits for a host or a port. It has to poll,
/// because no reconcile is triggered when another namespace releases the host or port.
const RECHECK_SECONDS: i64 = 15;
const MAX_EVENTS_PER_RECONCILE: usize = 128;
/// If reading a namespace's objects takes longer than this, the reconcile sleeps for
/// [`PAUSE_FACTOR`] times as long as the reading took. That limits the CPU time that one namespace
/// can use.
const SLOW_READ: Duration = Duration::from_millis(50);
const PAUSE_FACTOR: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_secs(10);

const HOST_RESERVED_MESSAGE: &str = "waiting for an unfinished order that has one of its hosts";
const NO_ACCOUNT: &str = "the cluster has no ACME account, so no certificate is ordered. \
    Set acme-directory (such as letsencrypt) and acme-email in each server's config.yaml, and restart it";

/// The time at which each event was last sent, by the event's digest. This keeps a lasting problem
/// from being reported on every reconcile.
#[derive(Default)]
pub struct SentEvents(HashMap<String, Timestamp>);

impl SentEvents {
    /// Sends the events that were not sent recently, and forgets those that are not in `events`.
    fn send(&mut self, context: &Context, events: Vec<EventRecord>, now: Timestamp) {
        let (earlier, mut budget) = (std::mem::take(&mut self.0), MAX_EVENTS_PER_RECONCILE);
        for event in events {
            let uid = event.about.uid.as_deref().unwrap_or_default();
            let key = digest([uid, &event.reason, &event.message]);
            if let Some(at) = earlier
                .get(&key)
                .filter(|at| after(**at, EVENT_REPEAT_SECONDS) > now)
            {
                self.0.insert(key, *at);
            } else if budget > 0 && context.events.try_send(event).is_ok() {
                budget -= 1;
                self.0.insert(key, now);
            }
        }
    }
}

/// Returns when to reconcile again; `None` if the namespace requests nothing and has no record.
pub async fn reconcile(
    context: &Context,
    namespace: &str,
    sent_events: &mut SentEvents,
) -> Result<Option<Timestamp>, ApiError> {
    let (cluster, now, started) = (context.cluster(), context.now(), Instant::now());
    let Some(ca) = &context.ca else {
        return reconcile_without_ca(context, &cluster, namespace, sent_events, now).await;
    };
    let Observed {
        mut records,
        mut steps,
        mut events,
    } = caravel_host::blocking(|| observe(&cluster, namespace, &ca.config, now));
    drop(cluster);
    if started.elapsed() > SLOW_READ {
        sleep(MAX_PAUSE.min(started.elapsed() * PAUSE_FACTOR)).await;
    }
    let mut next_reconcile = collect_waits(&mut steps, &mut events, now);
    let is_idle = steps.is_empty() && events.is_empty() && records.ledger.is_empty();
    sent_events.send(context, events, now);
    // Renewal orders come first, by expiry, then orders for new certificates, then all other steps.
    steps.sort_by_key(|(_, step)| match step {
        Step::Order(renewal) => (0, renewal.expires.unwrap_or(Timestamp::MAX)),
        _ => (1, now),
    });
    // Carry out only the first step that can contact the CA. Returning `now` then starts another
    // reconcile at once, for the remaining steps.
    for (wanted, step) in &steps {
        match step {
            Step::Order(renewal) => {
                // The reservation fails while another order is using one of the hosts.
                let Some(issuance) = Issuance::reserve(context, ca, namespace, wanted) else {
                    next_reconcile = next_reconcile.min(after(now, RECHECK_SECONDS));
                    continue;
                };
                let result = Box::pin(issuance.run(&mut records, renewal)).await;
                if let Err(error) = &result {
                    let message = format!("cannot record the order: {}", error.message);
                    let is_warning = true;
                    for event in wanted.events(is_warning, FAILED, &message) {
                        _ = context.events.try_send(event);
                    }
                }
                return result.map(|()| Some(now));
            }
            Step::CheckRenewal(id) => {
                if let Some(issued) = records.ledger.issued.get_mut(&wanted.secret) {
                    Box::pin(renewal_info::check(context, ca, id, issued)).await;
                }
                next_reconcile = now;
                break;
            }
            Step::Wait(..) | Step::Idle(..) => {}
        }
    }
    records.write(context).await?;
    Ok((!is_idle).then_some(next_reconcile))
}

/// Drops the open orders and back-offs, and warns each requester that no CA is configured.
async fn reconcile_without_ca(
    context: &Context,
    cluster: &Cluster,
    namespace: &str,
    sent_events: &mut SentEvents,
    now: Timestamp,
) -> Result<Option<Timestamp>, ApiError> {
    let mut records = caravel_host::blocking(|| Records::read(cluster, namespace));
    records.orders = OpenOrders::default();
    records.ledger.backoffs.clear();
    records.write(context).await?;
    let to_warn = caravel_host::blocking(|| requesters(cluster, namespace));
    let warning = |object| EventRecord::warning(object, IDENTITY, NOT_CONFIGURED, NO_ACCOUNT);
    let events = Vec::from_iter(
        to_warn
            .into_iter()
            .map(|requester| warning(requester.object)),
    );
    let next_reconcile = (!events.is_empty()).then(|| after(now, EVENT_REPEAT_SECONDS));
    sent_events.send(context, events, now);
    Ok(next_reconcile)
}

/// Moves the events of `Wait` steps (an order is delayed) and `Idle` steps (no order is needed yet)
/// into `events`. Returns the time of the next reconcile, which is when the first wait is over.
fn collect_waits(
    steps: &mut [(WantedCertificate, Step)],
    events: &mut Vec<EventRecord>,
    now: Timestamp,
) -> Timestamp {
    let mut next_reconcile = after(now, EVENT_REPEAT_SECONDS);
    for (_, step) in steps {
        if let Step::Wait(until, step_events) | Step::Idle(until, step_events) = step {
            if let Some(until) = *until {
                next_reconcile = next_reconcile.min(until);
            }
            events.append(step_events);
        }
    }
    let waits_for_host_or_port = events
        .iter()
        .any(|event| [PENDING, NOT_OWNED].contains(&event.reason.as_str()));
    if waits_for_host_or_port {
        next_reconcile = next_reconcile.min(after(now, RECHECK_SECONDS));
    }
    next_reconcile
}

struct Observed {
    records: Records,
    steps: Vec<(WantedCertificate, Step)>,
    events: Vec<EventRecord>,
}

/// Reads the namespace's state, and plans a step for each certificate. The records are brought up
/// to date in memory, and nothing is written.
fn observe(cluster: &Cluster, namespace: &str, config: &Config, now: Timestamp) -> Observed {
    let requesters = requesters(cluster, namespace);
    let mut records = Records::read(cluster, namespace);
    let Records { ledger, orders, .. } = &mut records;
    // Work out which hosts the namespace is entitled to, and from that the wanted certificates. A
    // namespace has *proved* a host if the CA has validated the host for it.
    let is_ordered_elsewhere = |host: &str| records::is_ordered_by_other(cluster, host, namespace);
    let is_proved_by_other =
        |host: &str| records::proved_by(cluster, host).any(|owner| owner != namespace);
    let is_taken = |host: &str| is_proved_by_other(host) || is_ordered_elsewhere(host);
    ledger.update_proved_hosts(&wanted::requested_hosts(&requesters), is_taken, now);
    // A host can belong to a namespace through an Ingress, a Gateway, or the CA's validation.
    let ownership = |host: &str| Ownership {
        ingress: owner(ingress_owner(cluster, host).iter(), namespace),
        gateway_before_ingress: owner(gateway_owners(cluster, host).iter(), namespace),
        proved_by: if ledger.hosts.contains(host) {
            Owner::Own
        } else if is_proved_by_other(host) {
            Owner::Other
        } else {
            Owner::Nobody
        },
    };
    let (wanted, events) = wanted::collect(&requesters, config.max_hosts(), ownership);
    // Drop the records that the wanted certificates and their Secrets no longer need.
    let content = |name: &str| {
        let stored = cluster.get::<Secret>(&ObjectName::new(namespace, name));
        // Treat a Secret that cannot be decoded as an empty one, rather than as missing.
        let stored = stored.unwrap_or_else(|_| Some(Secret::default().into()));
        secret::content(stored.as_deref(), config.directory.as_str())
    };
    let stored_certificate = |name: &str| match content(name) {
        SecretContent::Certificate(leaf) => Some(leaf),
        _ => None,
    };
    ledger.prune(&wanted, stored_certificate, config, now);
    orders.prune(&wanted, config, now);
    let plan_step = |wanted: WantedCertificate| {
        let is_open = orders.get(&wanted.secret).is_some();
        let mut step = plan::next(
            &wanted,
            &content(&wanted.secret),
            ledger,
            is_open,
            config,
            now,
        );
        let is_reserved = |host: &String| orders.reserves(host) || is_ordered_elsewhere(host);
        match step {
            // No order is needed, so earlier failures and an open order no longer matter.
            Step::Idle(..) | Step::CheckRenewal(_) => {
                ledger.backoffs.remove(&wanted.secret);
                orders.remove(&wanted.secret);
            }
            Step::Wait(..) => {
                // If a rate limit is the reason for the wait, record that for metrics and `doctor`.
                if let Some((_, why)) = ledger.limit(&wanted, config, now) {
                    ledger.record_delay(&wanted, &why);
                }
            }
            // A new order waits while any open order has one of its hosts, because the CA would
            // give both orders the same challenge.
            Step::Order(_) if !is_open && wanted.hosts.keys().any(is_reserved) => {
                let is_warning = false;
                step = Step::Wait(
                    None,
                    wanted.events(is_warning, PENDING, HOST_RESERVED_MESSAGE),
                );
            }
            Step::Order(_) => {}
        }
        (wanted, step)
    };
    let steps = wanted.into_iter().map(plan_step).collect();
    Observed {
        records,
        steps,
        events,
    }
}

/// Says who owns a host, given the `namespaces` that have it. `own` is the namespace that is being
/// reconciled, and wins if it is among them.
fn owner<'a>(namespaces: impl Iterator<Item = &'a String>, own: &str) -> Owner {
    let mut found = Owner::Nobody;
    for namespace in namespaces {
        if namespace == own {
            return Owner::Own;
        }
        found = Owner::Other;
    }
    found
}
