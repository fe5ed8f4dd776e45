//! Injects a panic into a *component*, one of a daemon's supervised loops, and checks that the
//! supervisor notices it.

use std::time::Duration;

use anyhow::anyhow;
use caravel_supervisor::State;

use crate::cluster::Cluster;
use crate::host::{Host, HostId, system::now};
use crate::invariants::{Violation, require};
use crate::story::Invariant;

/// Makes one component of the daemon on `host` panic. `component` is an index into the daemon's
/// list of components, modulo the list's length. Nothing happens if that component is not running
/// or the daemon is paused.
pub fn inject(cluster: &mut Cluster, host: HostId, component: usize) -> Result<(), Violation> {
    let statuses = cluster
        .world
        .lock()
        .running_daemons
        .get(&host)
        .cloned()
        .unwrap_or_default();
    let is_paused = cluster
        .world
        .lock()
        .paused_until
        .get(&host)
        .is_some_and(|until| now() < *until);
    let chosen = statuses.list().into_iter().cycle().nth(component);
    let Some(before) = chosen.filter(|status| status.state == State::Running && !is_paused) else {
        return Ok(());
    };
    cluster.world.lock().panicked_at = Some(now());
    let name = &before.name;
    // The panic wakes a task of the simulated host, so it is injected in that host's runtime.
    let runtime_guard = cluster.hosts.get_mut(&host).map(Host::enter);
    statuses.inject_panic(name);
    drop(runtime_guard);
    // The failure of an essential component makes the daemon exit, but its other components first
    // get ten seconds to stop.
    cluster.run_for(Duration::from_millis(if before.essential {
        10_100
    } else {
        1
    }))?;
    // The supervisor has noticed the panic if it reports a problem with the restarted component, or
    // if the component is gone because the daemon has exited.
    let noticed = match statuses.get(name) {
        Some(after) => after.problem().filter(|_| after.restarts > before.restarts),
        None => Some("has ended its daemon".to_owned()),
    };
    let Some(noticed) = noticed else {
        return require(
            Invariant::Panic,
            Err(anyhow!("the panic of {name} on {host:?} is not noticed")),
        );
    };
    cluster
        .observer
        .trace
        .line(now(), format_args!("{name} on {host:?} {noticed}"));
    Ok(())
}
