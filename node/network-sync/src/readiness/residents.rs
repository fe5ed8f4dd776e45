//! Makes the node NotReady while a resident keeps exiting. A *resident* is a process that outlives
//! the node daemon, such as the DNS server. The Ingress proxy is a resident too, but pods work
//! without it, so its failure only causes a warning.

use std::collections::BTreeMap;

use caravel_node_state::health::{self, Health, Part};
use caravel_node_state::phrases::KEEPS_EXITING;
use tokio::sync::watch;

use crate::shared::warnings::{NodeEvents, Warnings};

#[derive(Clone)]
pub(crate) struct ResidentCheck {
    /// The error of each resident that keeps exiting, by its `caravel` subcommand.
    pub failures: watch::Sender<BTreeMap<&'static str, String>>,
    pub health: watch::Sender<Health>,
    pub node_events: NodeEvents,
}

impl ResidentCheck {
    pub async fn run(self) {
        let mut failures = self.failures.subscribe();
        let mut warnings = Warnings::default();
        loop {
            let mut current = failures.borrow_and_update().clone();
            let describe =
                |(command, error)| format!("`caravel {command}` {KEEPS_EXITING}: {error}");
            let ingress = current.remove_entry("ingress").map(describe);
            let remedy = |message| (message, "see the node's log".to_owned());
            warnings.set(
                &self.node_events,
                "IngressProxyFailed",
                Vec::from_iter(ingress.map(remedy)),
            );
            let problems: Vec<String> = current.into_iter().map(describe).collect();
            let problem = (!problems.is_empty()).then(|| problems.join("; "));
            health::report(&self.health, Part::HelperProcesses, problem);
            if failures.changed().await.is_err() {
                return;
            }
        }
    }
}
