//! Runs one chaos scenario on a *lab*, a test cluster on one machine. It starts the *load*, which
//! is a set of workers that read and write objects, and the clients that watch those objects. It
//! then carries out the steps, undoes all faults, and checks the *history*, the record of all
//! client operations.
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

pub struct Report {
    pub history: History,
    pub verdict: Verdict,
    pub notes: Vec<String>,
}

pub async fn run(
    lab: &Lab,
    scenario: &Scenario,
    parameters: &Parameters,
    settings: LoadSettings,
    watchers: usize,
) -> anyhow::Result<Report> {
    let clients = clients(lab).await?;
    let servers: Vec<Client> = clients.values().cloned().collect();
    let namespace = make_namespace(&servers, scenario.name).await?;
    let load = Load::new(servers.clone(), &namespace, settings);
    let running_watchers = Watchers::start(&servers, &namespace, watchers);
    let mut workers = load.start();
    // Before the scenario's steps, wait for 20 acknowledged writes.
    let mut scenario_run = ScenarioRun::new(lab, load.clone(), clients);
    let mut failure = scenario_run.step(&Step::Written(20)).await.err();
    if failure.is_none() {
        for (i, step) in (scenario.steps)(parameters).iter().enumerate() {
            if let Err(error) = scenario_run.step(step).await {
                failure = Some(error.context(format!(
                    "step {}: {step:?} (roles {:?})",
                    i + 1,
                    scenario_run.roles
                )));
                break;
            }
        }
    }
    let undone = scenario_run.undo_faults().await;
    load.stop();
    // `pinned_timeout` is the longest request timeout that a worker uses.
    let workers_exited = timeout(settings.pinned_timeout + STEP_TIMEOUT, async {
        while workers.join_next().await.is_some() {}
    })
    .await;
    // A mark records when a step was performed.
    let (mut operations, marks) = load.take();
    let collected = async {
        undone.context("undo the faults")?;
        workers_exited.context("the workers do not exit")?;
        let last_revision = write_last(&load, &servers, &namespace, &mut operations).await?;
        let (watched, lagging_watchers) = running_watchers.end(last_revision, STEP_TIMEOUT).await;
        let final_objects = objects(&servers, &namespace).await?;
        Ok::<_, anyhow::Error>((watched, lagging_watchers, final_objects))
    };
    let collected = collected.await;
    let mut history = History {
        operations,
        marks,
        end: vec![],
        // This is set if the scenario has restored the cluster from a backup.
        restored: scenario_run.restored.take(),
    };
    let (watched, lagging_watchers) = match collected {
        Ok((watched, lagging_watchers, final_objects)) => {
            history.end = final_objects;
            (Some(watched), lagging_watchers)
        }
        Err(error) => {
            failure = Some(match failure {
                Some(first) => anyhow::anyhow!("{first:#}; then: {error:#}"),
                None => error,
            });
            (None, 0)
        }
    };
    let mut verdict = if watched.is_some() {
        judge(&history)
    } else {
        Verdict::default()
    };
    if let Some(watched) = watched {
        judge_watches(&watched, &history, lagging_watchers, &mut verdict);
        let path = format!("/api/v1/namespaces/{namespace}");
        for client in &servers {
            if client.request_ok("DELETE", &path, None).await.is_ok() {
                break;
            }
        }
    }
    if let Some(error) = failure {
        verdict.violations.insert(0, format!("{error:#}"));
    }
    Ok(Report {
        history,
        verdict,
        notes: scenario_run.notes,
    })
}

/// Creates a client for each server, by the server's name.
async fn clients(lab: &Lab) -> anyhow::Result<BTreeMap<String, Client>> {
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
async fn objects(clients: &[Client], namespace: &str) -> anyhow::Result<Vec<Final>> {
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
