//! Keeps the kernel's policy tables at what was last compiled. They stay in force when the daemon exits.

use std::collections::BTreeSet;

use super::table::{Table, removal};
use super::{Compiled, Machine, Objects, TABLE, compile, incremental};
use crate::services::{Firewall, FirewallError, RuleDiff};

pub struct Enforcer<F> {
    firewall: F,
    /// `None` while the kernel's state is unknown.
    applied: Option<Applied>,
    over_budget: BTreeSet<String>,
}

/// The rules in the kernel, and what they were compiled from.
struct Applied {
    objects: Objects,
    machine: Machine,
    compiled: Compiled,
}

impl<F: Firewall> Enforcer<F> {
    pub fn new(firewall: F) -> Self {
        Self {
            firewall,
            applied: None,
            over_budget: BTreeSet::new(),
        }
    }

    /// Applies the difference in one transaction and returns whether there was one. After an error the previous rules are still in
    /// force, and the next call replaces them whole.
    pub fn sync(&mut self, objects: &Objects, machine: &Machine) -> Result<bool, FirewallError> {
        let mut before = self.applied.take();
        if let Some(applied) = before
            .as_mut()
            .filter(|applied| applied.machine == *machine)
            && let Some(script) =
                incremental::update(&mut applied.compiled, &applied.objects, objects, machine)
        {
            let changed = !script.is_empty();
            if changed {
                self.apply(script)?;
            }
            applied.objects = objects.clone();
            self.applied = before;
            return Ok(changed);
        }
        let compiled = compile(objects, machine);
        self.over_budget.clone_from(&compiled.over_budget);
        let changed = self.replace(
            before.map(|applied| applied.compiled.tables),
            &compiled.tables,
        )?;
        self.applied = Some(Applied {
            objects: objects.clone(),
            machine: machine.clone(),
            compiled,
        });
        Ok(changed)
    }

    /// The policies beyond their namespace's budget at the last `sync`, by key.
    pub fn over_budget(&self) -> &BTreeSet<String> {
        &self.over_budget
    }

    fn replace(
        &mut self,
        before: Option<Vec<Table>>,
        wanted: &[Table],
    ) -> Result<bool, FirewallError> {
        let changed = before.as_deref() != Some(wanted);
        if changed && wanted.is_empty() {
            self.apply(removal("ip"))?;
            // A kernel without one of these families has no such table, and needs none until there is a policy.
            for family in ["ip6", "bridge"] {
                let _ = self.apply(removal(family));
            }
        } else if changed {
            let old = |family| before.iter().flatten().find(|it| it.family == family);
            let script = wanted.iter().map(|table| table.script(old(table.family)));
            self.apply(script.collect())?;
        }
        Ok(changed)
    }

    /// Finds tables that were deleted without a notification.
    pub fn check(&mut self) {
        let tables = self
            .applied
            .iter()
            .flat_map(|applied| &applied.compiled.tables);
        let list = |table: &Table| format!("list chain {} {TABLE} to-pod\n", table.family);
        let scripts: Vec<String> = tables.map(list).collect();
        if scripts.into_iter().any(|it| self.apply(it).is_err()) {
            self.invalidate();
        }
    }

    /// Another process changed a table: the next `sync` replaces them.
    pub fn invalidate(&mut self) {
        self.applied = None;
    }

    fn apply(&mut self, script: String) -> Result<(), FirewallError> {
        self.firewall.apply(&RuleDiff { script })
    }
}
