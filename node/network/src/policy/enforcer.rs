//! Keeps the nftables tables that enforce NetworkPolicies in sync with the cluster's policies, pods
//! and namespaces (`ClusterObjects`) and with this node's properties (`LocalNode`). The tables stay in force
//! when the daemon exits.

use std::collections::BTreeSet;

use super::state::State;
use super::table::removal;
use super::{ClusterObjects, LocalNode, TABLE};
use crate::nftables::syntax::Syntax as _;
use crate::services::{Firewall, FirewallError, RuleDiff};

pub struct Enforcer<F> {
    firewall: F,
    /// The content of the kernel's tables. It is `None` while there are no tables, or their content
    /// is unknown.
    state: Option<State>,
    /// Whether the kernel is known to have no policy tables.
    is_removed: bool,
}

impl<F: Firewall> Enforcer<F> {
    pub fn new(firewall: F) -> Self {
        Self {
            firewall,
            state: None,
            is_removed: false,
        }
    }

    /// Updates the tables with one transaction, and returns whether any rule changed. Some changes
    /// may be left for later calls: see [`Self::stale`]. After an error the previous rules are
    /// still in force, and the next call replaces the tables completely.
    pub fn sync(
        &mut self,
        objects: &ClusterObjects,
        machine: &LocalNode,
    ) -> Result<bool, FirewallError> {
        let previous = self.state.take();
        if objects.policies.is_empty() {
            return self.remove();
        }
        self.is_removed = false;
        let (state, script) = match previous.filter(|state| state.machine.ranges == machine.ranges)
        {
            Some(mut state) => {
                let script = state.advance(objects, machine);
                (state, script)
            }
            None => State::new(objects, machine),
        };
        let changed = !script.is_empty();
        if changed {
            self.apply(script)?;
        }
        self.state = Some(state);
        Ok(changed)
    }

    /// Returns the namespaces whose changed policies and new pods wait for a later `sync`, because
    /// each call compiles the policies of only one namespace. All traffic of such a new pod is
    /// denied meanwhile.
    pub fn stale(&self) -> BTreeSet<&str> {
        self.state
            .iter()
            .flat_map(|state| &state.stale)
            .map(String::as_str)
            .collect()
    }

    /// Returns the policies, as `namespace/name`, that exceed their namespace's *budget*, which
    /// limits the cost of the namespace's rules on this node. These policies allow no traffic.
    pub fn over_budget(&self) -> BTreeSet<String> {
        self.state
            .as_ref()
            .map(State::over_budget)
            .unwrap_or_default()
    }

    fn remove(&mut self) -> Result<bool, FirewallError> {
        if self.is_removed {
            return Ok(false);
        }
        self.apply(removal("ip"))?;
        // Ignore errors: a kernel that lacks one of these families has no such table either.
        for family in ["ip6", "bridge"] {
            let _ = self.apply(removal(family));
        }
        self.is_removed = true;
        Ok(true)
    }

    /// Detects tables that were deleted without a notification, and also schedules the namespaces
    /// that are over budget for recompilation, since they may fit by now.
    pub fn check(&mut self) {
        let Some(state) = &mut self.state else { return };
        state.retry_over_budget();
        // Listing a chain changes nothing, and fails if its table is missing.
        let families = state.machine.ranges.families().map(|family| family.ip());
        let mut list_commands = families
            .chain(state.machine.is_builtin.then_some("bridge"))
            .map(|family| format!("list chain {family} {TABLE} to-pod\n"));
        if list_commands.any(|script| self.apply(script).is_err()) {
            self.invalidate();
        }
    }

    /// Makes the next `sync` replace the tables, after another process has changed one of them.
    pub fn invalidate(&mut self) {
        self.state = None;
        self.is_removed = false;
    }

    fn apply(&mut self, script: String) -> Result<(), FirewallError> {
        self.firewall.apply(&RuleDiff { script })
    }
}
