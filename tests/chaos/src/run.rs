//! Runs one chaos scenario on a *lab*, a test cluster on one machine. The scenario's steps inject
//! faults while clients read, write and watch objects. Afterwards the faults are undone, and the
//! history of the clients' operations is checked.
//!
//! A step fails the run if its fault had no visible effect, because such a run would pass without
//! testing anything.

use crate::client::Client;
use crate::field::{POLL_INTERVAL, STEP_TIMEOUT, ScenarioRun};
use crate::history::{Action, Final, History, Operation, Outcome};
use crate::lab::Lab;
use crate::load::{Load, LoadSettings};
use crate::scenario::{Parameters, Scenario, Step};
use crate::verdict::{Verdict, judge, judge_watches};
use crate::watchers::Watchers;
use anyhow::{Context as _, ensure};
use serde_json::json;
use std::collections::BTreeMap;
use tokio::time::{Instant, sleep, timeout};

/// The number of writes that must be acknowledged before the scenario's first step.
const WARM_UP_WRITES: usize = 20;

pub struct Report {
    pub history: History,
    pub verdict: Verdict,
    pub notes: Vec<String>,
}

/// Runs `scenario`. Only a failure to set it up is an error. A later failure becomes the report's
/// first violation, so that the faults are still undone and the history is still returned.
pub async fn run(
    lab: &Lab,
    scenario: &Scenario,
    parameters: &Parameters,
    settings: LoadSettings,
    watcher_count: usize,
) -> anyhow::Result<Report> {
    let clients = create_clients(lab).await?;
    let servers: Vec<Client> = clients.values().cloned().collect();
    let namespace = make_namespace(&servers, scenario.name).await?;
    let load = Load::new(servers.clone(), &namespace, settings);
    let running_watchers = Watchers::start(&servers, &namespace, watcher_count);
    let mut workers = load.start();
    let mut scenario_run = ScenarioRun::new(lab, load.clone(), clients);
    let mut failure = run_steps(&mut scenario_run, scenario, parameters)
        .await
        .err();
    // Clean up, even after a failed step. Errors of the clean-up are examined further below.
    let undone = scenario_run.undo_faults().await;
    load.stop();
    // `pinned_timeout` is the longest request timeout that a worker uses.
    let workers_exited = timeout(settings.pinned_timeout + STEP_TIMEOUT, async {
        while workers.join_next().await.is_some() {}
    })
    .await;
    // A mark records when a step was performed.
    let (mut operations, marks) = load.take();
    // Collect the final state: the events that the watchers received, and the objects.
    let collect_final_state = async {
        undone.context("undo the faults")?;
        workers_exited.context("the workers do not exit")?;
        let last_revision = write_last(&load, &servers, &namespace, &mut operations).await?;
        let (watched, lagging_watchers) = running_watchers.end(last_revision, STEP_TIMEOUT).await;
        let final_objects = agreed_objects(&servers, &namespace).await?;
        Ok::<_, anyhow::Error>((watched, lagging_watchers, final_objects))
    };
    let final_state = collect_final_state.await;
    let mut history = History {
        operations,
        marks,
        end: vec![],
        // This is set if the scenario has restored the cluster from a backup.
        restored: scenario_run.restored.take(),
    };
    let mut verdict = match final_state {
        Ok((watched, lagging_watchers, final_objects)) => {
            history.end = final_objects;
            let mut verdict = judge(&history);
            judge_watches(&watched, &history, lagging_watchers, &mut verdict);
            delete_namespace(&servers, &namespace).await;
            verdict
        }
        // Without the final state, the history cannot be checked: every write would seem lost.
        Err(error) => {
            failure = Some(match failure {
                Some(first) => anyhow::anyhow!("{first:#}; then: {error:#}"),
                None => error,
            });
            Verdict::default()
        }
    };
    if let Some(error) = failure {
        verdict.violations.insert(0, format!("{error:#}"));
    }
    Ok(Report {
        history,
        verdict,
        notes: scenario_run.notes,
    })
}

/// Waits for the load to warm up, and then carries out the steps until one fails.
async fn run_steps(
    scenario_run: &mut ScenarioRun<'_>,
    scenario: &Scenario,
    parameters: &Parameters,
) -> anyhow::Result<()> {
    scenario_run
        .step(&Step::AwaitWrites(WARM_UP_WRITES))
        .await?;
    for (i, step) in (scenario.steps)(parameters).iter().enumerate() {
        if let Err(error) = scenario_run.step(step).await {
            return Err(error.context(format!(
                "step {}: {step:?} (roles {:?})",
                i + 1,
                scenario_run.roles
            )));
        }
    }
    Ok(())
}

/// Deletes the run's namespace through the first server that accepts the request.
async fn delete_namespace(clients: &[Client], namespace: &str) {
    let path = format!("/api/v1/namespaces/{namespace}");
    for client in clients {
        if client.request_ok("DELETE", &path, None).await.is_ok() {
            break;
        }
    }
}

/// Creates a client for each server, by the server's name.
async fn create_clients(lab: &Lab) -> anyhow::Result<BTreeMap<String, Client>> {
    let kubeconfig =
        std::fs::read_to_string(lab.kubeconfig()).context("read the lab's kubeconfig")?;
    let mut clients = BTreeMap::new();
    for host in lab.status().await?.servers() {
        let url = format!("https://{}:6443", host.address);
        clients.insert(
            host.name.clone(),
            Client::new(&kubeconfig, &host.name, &url).await?,
        );
    }
    Ok(clients)
}

/// Creates a new namespace for this run. It retries, because the cluster may still be recovering
/// from the previous scenario.
async fn make_namespace(clients: &[Client], name: &str) -> anyhow::Result<String> {
    let seconds = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)?
        .as_secs();
    let name = format!("{name}-{seconds}");
    let body = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    let end = Instant::now() + STEP_TIMEOUT;
    for client in clients.iter().cycle() {
        match client
            .request_ok("POST", "/api/v1/namespaces", Some(&body))
            .await
        {
            Ok(_) => return Ok(name),
            Err(error) => ensure!(
                Instant::now() < end,
                "no namespace for the run can be made: {error:#}"
            ),
        }
        sleep(POLL_INTERVAL).await;
    }
    anyhow::bail!("the lab has no servers")
}

/// Makes the run's last write, and returns its revision. Every watcher must reach that revision.
async fn write_last(
    load: &Load,
    clients: &[Client],
    namespace: &str,
    operations: &mut Vec<Operation>,
) -> anyhow::Result<u64> {
    let end = Instant::now() + STEP_TIMEOUT;
    for i in 0.. {
        let client = &clients[i % clients.len()];
        let (key, value) = (format!("end-{i}"), format!("end.{i}"));
        let invoked = load.now();
        let outcome = client
            .create(namespace, &key, &value, std::time::Duration::from_secs(15))
            .await;
        let revision = match outcome {
            Outcome::Done { revision, .. } => Some(revision),
            _ => None,
        };
        let (server, action) = (client.server.clone(), Action::Create { value });
        operations.push(Operation {
            server,
            key,
            action,
            invoked,
            returned: load.now(),
            outcome,
        });
        if let Some(revision) = revision {
            return Ok(revision);
        }
        ensure!(Instant::now() < end, "no server accepts a write at the end");
        sleep(POLL_INTERVAL).await;
    }
    unreachable!("the range is endless")
}

/// Lists the objects at the end of the run, and checks that all servers have the same ones.
async fn agreed_objects(clients: &[Client], namespace: &str) -> anyhow::Result<Vec<Final>> {
    let mut agreed: Option<Vec<Final>> = None;
    for client in clients {
        let (_, items) = client.list(namespace).await?;
        let mut items: Vec<Final> = items
            .into_iter()
            .map(|(key, register)| Final {
                key,
                values: register.values,
            })
            .collect();
        items.sort_by(|a, b| a.key.cmp(&b.key));
        if let Some(agreed) = &agreed {
            let other = agreed.iter().zip(&items).find(|(a, b)| a != b);
            ensure!(
                *agreed == items,
                "{} has different objects from the servers before it: {other:?}",
                client.server
            );
        }
        agreed = Some(items);
    }
    agreed.context("no servers")
}
