//! One step in one namespace: reports what is wrong, and places at most one order. So a namespace has one order at a time.

use std::collections::HashMap;
use std::time::Duration;

use caravel_api::time::after;
use caravel_api::{ApiError, ObjectName};
use caravel_controllers::network::acme::{gateway_owners, ingress_owner, requesters};
use caravel_controllers::{Cluster, EventRecord};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use tokio::time::{Instant, sleep};

use crate::config::Config;
use crate::context::{Context, IDENTITY, digest};
use crate::issuance::{Issuance, check_renewal};
use crate::ledger::{Ledger, MINUTE};
use crate::plan::{self, Step};
use crate::records::{self, Record};
use crate::secret::{self, Content};
use crate::wanted::{self, NOT_OWNED, Owner, Ownership, PENDING, Wanted};

/// Events expire after an hour, and the clock may be corrected.
const REPEAT: i64 = 30 * MINUTE;
/// Nothing wakes a namespace when another one releases a host or a port.
const RECHECK: i64 = 15;
/// New ones in one step.
const MAX_EVENTS: usize = 128;
/// A namespace whose objects take longer than this to read then rests for `PAUSE` times as long.
const SLOW: Duration = Duration::from_millis(50);
const PAUSE: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_secs(10);

const NO_ACCOUNT: &str = "the cluster has no ACME account, so no certificate is ordered. \
    Set acme-directory (such as letsencrypt) and acme-email in each server's config.yaml, and restart it";

/// When each lasting event was last sent, by its digest.
#[derive(Default)]
pub struct Reported(HashMap<String, Timestamp>);

impl Reported {
    fn send(&mut self, context: &Context, events: Vec<EventRecord>, now: Timestamp) {
        let (earlier, mut budget) = (std::mem::take(&mut self.0), MAX_EVENTS);
        for event in events {
            let uid = event.about.uid.as_deref().unwrap_or_default();
            let key = digest([uid, &event.reason, &event.message]);
            if let Some(at) = earlier.get(&key).filter(|at| after(**at, REPEAT) > now) {
                self.0.insert(key, *at);
            } else if budget > 0 && context.events.try_send(event).is_ok() {
                budget -= 1;
                self.0.insert(key, now);
            }
        }
    }
}

struct Observed {
    record: Record,
    ledger: Ledger,
    steps: Vec<(Wanted, Step)>,
    events: Vec<EventRecord>,
}

fn observe(cluster: &Cluster, namespace: &str, config: &Config, now: Timestamp) -> Observed {
    let requesters = requesters(cluster, namespace);
    let record = Record::ledger(cluster, namespace);
    let mut ledger: Ledger = record.read();
    let is_held = |host: &str| records::holders(cluster, host).any(|it| it != namespace);
    let is_taken = |host: &str| is_held(host) || records::is_challenged(cluster, host);
    ledger.hold(&wanted::requested(&requesters), is_taken, now);
    let ownership = |host: &str| Ownership {
        ingress: owner(ingress_owner(cluster, host).iter(), namespace),
        gateway: owner(gateway_owners(cluster, host).iter(), namespace),
        certificate: if ledger.hosts.contains(host) {
            Owner::Own
        } else if is_held(host) {
            Owner::Other
        } else {
            Owner::Nobody
        },
    };
    let (wanted, events) = wanted::collect(&requesters, ownership);
    let content = |name: &str| {
        let stored = cluster.get::<Secret>(&ObjectName::new(namespace, name));
        let stored = stored.unwrap_or_else(|_| Some(Secret::default().into()));
        secret::content(stored.as_deref(), config.directory.as_str())
    };
    let leaf = |name: &str| match content(name) {
        Content::Certificate(leaf) => Some(leaf),
        _ => None,
    };
    ledger.prune(&wanted, leaf, config, now);
    let step = |wanted: Wanted| {
        let step = plan::next(&wanted, &content(&wanted.secret), &ledger, config, now);
        (wanted, step)
    };
    let steps = wanted.into_iter().map(step).collect();
    Observed {
        record,
        ledger,
        steps,
        events,
    }
}

fn owner<'a>(namespaces: impl Iterator<Item = &'a String>, own: &str) -> Owner {
    match namespaces.map(|namespace| namespace == own).max() {
        None => Owner::Nobody,
        Some(true) => Owner::Own,
        Some(false) => Owner::Other,
    }
}

/// Returns when to reconcile again; `None` if the namespace requests nothing and has no record.
pub async fn reconcile(
    context: &Context,
    namespace: &str,
    reported: &mut Reported,
) -> Result<Option<Timestamp>, ApiError> {
    let (cluster, now, started) = (context.cluster(), context.now(), Instant::now());
    // No order of this namespace is running, so these are an earlier leader's.
    Record::challenges(&cluster, namespace)
        .delete(context)
        .await?;
    let Some(ca) = &context.ca else {
        let requesters = caravel_threads::blocking(|| requesters(&cluster, namespace));
        let event =
            |object| EventRecord::warning(object, IDENTITY, "AcmeNotConfigured", NO_ACCOUNT);
        let events = Vec::from_iter(requesters.into_iter().map(|it| event(it.object)));
        let again = (!events.is_empty()).then(|| after(now, REPEAT));
        reported.send(context, events, now);
        return Ok(again);
    };
    let Observed {
        mut record,
        mut ledger,
        mut steps,
        mut events,
    } = caravel_threads::blocking(|| observe(&cluster, namespace, &ca.config, now));
    drop(cluster);
    if started.elapsed() > SLOW {
        sleep(MAX_PAUSE.min(started.elapsed() * PAUSE)).await;
    }
    let mut again = after(now, REPEAT);
    for (_, step) in &mut steps {
        if let Step::Wait(until, lasting) = step {
            again = again.min(until.unwrap_or(again));
            events.append(lasting);
        }
    }
    if events
        .iter()
        .any(|it| [PENDING, NOT_OWNED].contains(&it.reason.as_str()))
    {
        again = again.min(after(now, RECHECK));
    }
    let is_idle = steps.is_empty() && events.is_empty() && ledger.is_empty();
    reported.send(context, events, now);
    // Renewals first, by expiry: they must not wait for new certificates, or for the CA's advice.
    steps.sort_by_key(|(_, step)| match step {
        Step::Order(renewal) => (0, renewal.expires.unwrap_or(Timestamp::MAX)),
        _ => (1, now),
    });
    for (wanted, step) in &steps {
        match step {
            Step::Order(renewal) => {
                let Some(issuance) = Issuance::reserve(context, ca, namespace, wanted) else {
                    again = again.min(after(now, RECHECK));
                    continue;
                };
                let result = Box::pin(issuance.run(&mut record, &mut ledger, renewal)).await;
                if let Err(error) = &result {
                    let message = format!("cannot record the order: {}", error.message);
                    for event in wanted.events(true, "CertificateFailed", &message) {
                        _ = context.events.try_send(event);
                    }
                }
                return result.map(|()| Some(now));
            }
            Step::CheckRenewal(id) => {
                if let Some(issued) = ledger.issued.get_mut(&wanted.secret) {
                    Box::pin(check_renewal(context, ca, id, issued)).await;
                }
                again = now;
                break;
            }
            Step::Wait(..) => {}
        }
    }
    if ledger.is_empty() {
        record.delete(context).await?;
    } else {
        record.write(context, &ledger).await?;
    }
    Ok((!is_idle).then_some(again))
}
