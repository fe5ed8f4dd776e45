//! Makes the node NotReady while a component that its pods need is stalled or keeps failing.
//!
//! A *component* is a named task of the daemon, which a supervisor watches and restarts.

use std::convert::Infallible;
use std::time::Duration;

use caravel_node_state::health::{self, Health, Part};
use caravel_supervisor::Statuses;
use tokio::sync::watch;

/// The names of the two components that are needed to report NotReady. `component-health` detects
/// that another component is down, and `node-status` writes the Node's status.
pub(crate) const COMPONENT_HEALTH: &str = "component-health";
pub(crate) const NODE_STATUS: &str = "node-status";

const PERIOD: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(crate) struct ComponentHealth {
    pub statuses: Statuses,
    pub health: watch::Sender<Health>,
}

impl ComponentHealth {
    pub async fn run(self) -> Infallible {
        loop {
            health::report(&self.health, Part::Components, self.statuses.unready());
            tokio::time::sleep(PERIOD).await;
        }
    }
}

/// Returns the name of `node-status` or `component-health` if that component is down. The node
/// cannot report NotReady then. It stops renewing its Lease instead, so that the control plane
/// marks the node as unhealthy.
pub(super) fn failed_reporter(statuses: &Statuses) -> Option<&'static str> {
    [NODE_STATUS, COMPONENT_HEALTH]
        .into_iter()
        .find(|name| statuses.get(name).is_some_and(|status| status.is_down()))
}

#[cfg(test)]
mod tests {
    use caravel_supervisor::{Component, busy_for, supervise};
    use tokio::time::sleep;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_component_is_reported_until_it_recovers() {
        for (name, stops_lease) in [("pods", false), (NODE_STATUS, true)] {
            let statuses = Statuses::default();
            let health = watch::Sender::<Health>::default();
            let inputs = ComponentHealth {
                statuses: statuses.clone(),
                health: health.clone(),
            };
            // The component stays busy for longer than it announces, and so counts as stalled.
            let stall = async {
                let _stall_guard = busy_for(PERIOD);
                sleep(PERIOD * 5).await;
            };
            let components = vec![
                Component::restarting(COMPONENT_HEALTH, inputs, ComponentHealth::run),
                Component::essential(name, stall).finite(),
            ];
            let stop = CancellationToken::new();
            let check = async {
                sleep(PERIOD * 4).await;
                assert_eq!(
                    health.borrow().message(),
                    format!("component {name} makes no progress")
                );
                assert_eq!(failed_reporter(&statuses).is_some(), stops_lease);
                sleep(PERIOD * 4).await;
                assert!(health.borrow().is_ready());
                assert_eq!(failed_reporter(&statuses), None);
                stop.cancel();
            };
            let (supervised, ()) =
                tokio::join!(supervise(components, &statuses, stop.clone()), check);
            supervised.unwrap();
        }
    }
}
