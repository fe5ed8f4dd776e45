//! The table of one IP family, kept by compiling only the Services that have changed. Pure.
//!
//! No rules are stored: a Service's former rules are compiled again from its former objects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use caravel_net::{Family, Port};
use k8s_openapi::jiff::Timestamp;

use super::catalog::{Catalog, Inputs, Key};
use super::compile::compile;
use super::frontends::{self, Role};
use super::host_ports::{self, HostPort};
use super::machine::Machine;
use super::ruleset::{RuleSet, Shared};

/// An address and port of one Service, ordered so that the first for each address and port owns it.
type Claim = (IpAddr, Port, Role, Option<Timestamp>, Key);

pub(super) struct Table {
    pub family: Family,
    machine: Machine,
    host_ports: Vec<HostPort>,
    claims: BTreeSet<Claim>,
    users: BTreeMap<Shared, usize>,
    is_empty: bool,
}

impl Table {
    /// A table that has only its frame.
    pub fn new(family: Family, machine: &Machine) -> Self {
        Self {
            family,
            machine: machine.clone(),
            host_ports: Vec::new(),
            claims: BTreeSet::new(),
            users: BTreeMap::new(),
            is_empty: true,
        }
    }

    pub fn fits(&self, machine: &Machine) -> bool {
        super::base::base(&self.machine, self.family) == super::base::base(machine, self.family)
    }

    /// Moves to the catalog's present. Returns the rules that may differ: as they were, and as they are to be.
    pub fn advance(
        &mut self,
        catalog: &Catalog,
        machine: &Machine,
        host_ports: &[HostPort],
    ) -> (RuleSet, RuleSet) {
        let (none, was_empty) = (Inputs::default(), std::mem::take(&mut self.is_empty));
        let now = |key: &Key| catalog.all.get(key).unwrap_or(&none);
        let then = |key: &Key| match was_empty {
            true => &none,
            false => catalog.before.get(key).unwrap_or_else(|| now(key)),
        };
        let mut keys: BTreeSet<Key> = catalog.before.keys().cloned().collect();
        if was_empty || self.machine != *machine {
            keys.extend(catalog.all.keys().cloned());
        }
        let gone = Vec::from_iter(
            keys.iter()
                .flat_map(|key| self.claims_of(key, then(key), &self.machine)),
        );
        let come = Vec::from_iter(
            keys.iter()
                .flat_map(|key| self.claims_of(key, now(key), machine)),
        );
        // Another Service may lose or gain an address and port.
        let contested: BTreeSet<_> = gone.iter().chain(&come).map(|it| (it.0, it.1)).collect();
        keys.extend(
            contested
                .iter()
                .flat_map(|it| self.rivals(it.0, it.1))
                .cloned(),
        );

        let (mut old, released) = self.rules(keys.iter().map(|key| (key, then(key))));
        for claim in &gone {
            self.claims.remove(claim);
        }
        self.claims.extend(come);
        (self.machine, self.host_ports) = (machine.clone(), host_ports.to_vec());
        let (mut new, acquired) = self.rules(keys.iter().map(|key| (key, now(key))));

        for shared in acquired {
            let users = self.users.entry(shared).or_default();
            *users += 1;
            if *users == 1 {
                declare(&mut new, shared, self.family);
            }
        }
        for shared in released {
            match self.users.remove(&shared) {
                Some(users) if users > 1 => drop(self.users.insert(shared, users - 1)),
                _ => declare(&mut old, shared, self.family),
            }
        }
        (old, new)
    }

    fn claims_of(&self, key: &Key, inputs: &Inputs, machine: &Machine) -> Vec<Claim> {
        let Some(service) = &inputs.service else {
            return Vec::new();
        };
        let created = service.metadata.creation_timestamp.as_ref().map(|it| it.0);
        let addresses = frontends::addresses(service, machine, self.family);
        let claims = |(ip, role)| {
            Port::of_service(service).map(move |port| (ip, port, role, created, key.clone()))
        };
        addresses.into_iter().flat_map(claims).collect()
    }

    fn rivals(&self, ip: IpAddr, port: Port) -> impl Iterator<Item = &Key> {
        let from = self
            .claims
            .range((ip, port, Role::Cluster, None, Key::new())..);
        from.take_while(move |it| (it.0, it.1) == (ip, port))
            .map(|it| &it.4)
    }

    /// Of these Services and of the host ports, with each use of something shared.
    fn rules<'a>(
        &self,
        services: impl Iterator<Item = (&'a Key, &'a Inputs)>,
    ) -> (RuleSet, Vec<Shared>) {
        let (machine, family) = (&self.machine, self.family);
        let parts = services.map(|(key, inputs)| {
            compile(key, inputs, machine, family, |ip, port| {
                self.rivals(ip, port).next() == Some(key)
            })
        });
        let (mut all, mut shared) = (RuleSet::default(), Vec::new());
        for part in parts.chain([host_ports::compile(&self.host_ports, machine, family)]) {
            shared.extend(&part.shared);
            all.merge(part);
        }
        (all, shared)
    }
}

fn declare(rules: &mut RuleSet, shared: Shared, family: Family) {
    match shared {
        Shared::Picker(picker) => picker.declare(rules, family),
        Shared::Hairpin(ip) => rules.element("hairpins", format!("{ip} . {ip}"), ""),
        Shared::Virtual(ip) => rules.element("virtualips", ip.to_string(), ""),
    }
}
