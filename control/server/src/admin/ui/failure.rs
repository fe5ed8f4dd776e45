//! Serves the report that predicts what would break if a machine failed. This file gathers the
//! prediction's inputs. Only the leader knows which Raft voters are reachable.

use super::problems::{MAX_DURATION, Problems};
use caravel_api::ApiError;
use caravel_apiserver::ui::MayList;
use caravel_health::failure::{Question, Voter, predict};
use caravel_health::{BuiltIns, Request};
use caravel_peers::roster;
use caravel_scheduler::Config;
use caravel_scheduler::cache::deadline::Deadline;
use caravel_store::Store;
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a report may spend simulating where the machine's pods would be rescheduled.
const SIMULATION_TIMEOUT: Duration = Duration::from_secs(3);
/// A voter that has not responded to the leader for this long counts as failed.
const MAX_SILENCE: Duration = Duration::from_secs(3);

/// Builds the report. `may_list` tells which resources the requesting user may list.
pub(super) async fn report(
    problems: &Problems,
    store: &Store,
    scheduler: Arc<Config>,
    machine: Option<String>,
    may_list: MayList,
) -> Result<Value, ApiError> {
    let voters = voters(store);
    // Diagnoses run one at a time, queued by namespace. This one has no namespace.
    let report = problems.run_throttled(store, None, move |snapshot| {
        let started = Instant::now();
        let request = Request {
            namespace: None,
            now: caravel_api::time::now(),
            may_list: &*may_list,
            is_overdue: &|| started.elapsed() > MAX_DURATION,
            certificates: &[],
            failing_services: &BTreeSet::new(),
            built_ins: BuiltIns::ALL,
        };
        let question = Question {
            machine: machine.as_deref(),
            voters: &voters,
            scheduler: &scheduler,
            deadline: Deadline(Some(started + SIMULATION_TIMEOUT)),
        };
        serde_json::to_value(predict(&snapshot, &request, &question))
    });
    report.await
}

fn voters(store: &Store) -> Vec<Voter> {
    let snapshot = store.snapshot();
    let replicas = store
        .members()
        .list()
        .into_iter()
        .filter(|replica| replica.voter);
    let voters = replicas.map(|replica| {
        let member = roster::find(&snapshot, replica.id).ok().flatten();
        Voter {
            name: member.map_or_else(|| replica.id.to_string(), |member| member.name),
            address: replica
                .address
                .parse::<SocketAddr>()
                .map_or(replica.address, |address| address.ip().to_string()),
            // `silent` is the time since the replica's last response to the leader.
            is_reachable: replica.silent.is_some_and(|silent| silent < MAX_SILENCE),
        }
    });
    voters.collect()
}
