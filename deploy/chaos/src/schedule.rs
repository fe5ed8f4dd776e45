//! Decides which faults a chaos test injects into which hosts, and in which order. The test runs in
//! a *lab*, which is a cluster on this machine. The lab's [`Record`] lists its hosts.

use crate::fault::Fault;
use crate::options::Selection;
use anyhow::ensure;
use caravel_lab::{Host, Record, Role};
use clap::ValueEnum as _;

const MAX_ROUNDS: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    pub fault: Fault,
    pub host: Host,
}

/// Returns a step for each selected fault on each selected host, shuffled if `selection.seed` is
/// set. If `selection.rounds` is set, the list is shortened or repeated to that number of steps.
pub(crate) fn schedule(
    record: &Record,
    selection: &Selection,
    is_running: impl Fn(&Host) -> bool,
) -> anyhow::Result<Vec<Step>> {
    let mut hosts = Vec::new();
    for name in &selection.hosts {
        let host = record.host(name)?;
        ensure!(
            is_running(host),
            "{name} is not running: `caravel lab status` shows its state"
        );
        hosts.push(host);
    }
    if hosts.is_empty() {
        let all = record.hosts.iter();
        hosts.extend(all.filter(|host| host.role != Role::Router && is_running(host)));
    }
    ensure!(
        !hosts.is_empty(),
        "no host is running: `caravel lab up` starts them"
    );
    let mut one_pass = Vec::new();
    for fault in faults(record, selection)? {
        let affected = hosts.iter().filter(|host| fault.applies_to(record, host));
        let before = one_pass.len();
        one_pass.extend(affected.map(|host| Step {
            fault,
            host: (*host).clone(),
        }));
        ensure!(
            one_pass.len() > before || selection.faults.is_empty(),
            "the fault {fault} applies to none of the selected hosts"
        );
    }
    let rounds = selection.rounds.unwrap_or(one_pass.len());
    ensure!(
        (1..=MAX_ROUNDS).contains(&rounds),
        "--rounds must be 1 to {MAX_ROUNDS}"
    );
    let (mut steps, mut random_state) = (Vec::new(), selection.seed);
    while steps.len() < rounds {
        if let Some(state) = &mut random_state {
            one_pass.sort_by_cached_key(|_| split_mix(state));
        }
        steps.extend_from_slice(&one_pass);
    }
    steps.truncate(rounds);
    Ok(steps)
}

fn faults(record: &Record, selection: &Selection) -> anyhow::Result<Vec<Fault>> {
    let is_supported = |fault: &Fault| *fault != Fault::Disk || record.disk_size.is_some();
    if selection.faults.is_empty() {
        let all = Fault::value_variants().iter().copied();
        return Ok(all.filter(is_supported).collect());
    }
    ensure!(
        selection.faults.iter().all(is_supported),
        "the hosts share this machine's disk, which is never filled: for the fault disk, create the lab with `caravel lab up --disk-size 2Gi`"
    );
    Ok(selection.faults.clone())
}

/// The random number generator SplitMix64. It is implemented here, and not taken from a library, so
/// that a seed gives the same order in every release.
fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// The lab has server-1, a router and three nodes, of which node-3 is stopped.
    fn steps(selection: &Selection) -> Result<Vec<String>, String> {
        let subnets = ["10.9.8.0/24", "10.9.9.0/24"].map(|text| text.parse().unwrap());
        let record = Record {
            hosts: caravel_lab::record::hosts(&subnets, 1, 3),
            ..Record::default()
        };
        let steps = schedule(&record, selection, |host| host.name != "node-3");
        let line = |step: &Step| format!("{} {}", step.fault, step.host.name);
        Ok(steps
            .map_err(|error| error.to_string())?
            .iter()
            .map(line)
            .collect())
    }

    #[test]
    fn faults_hit_each_host_in_turn() {
        use Fault::{Disk, Drain, Isolate, Kill};
        // Columns: the selected faults and hosts (empty means all), the number of steps, and the
        // expected steps or the start of the error.
        for (faults, hosts, rounds, expected) in [
            (
                &[Kill][..],
                "",
                None,
                "kill server-1, kill node-1, kill node-2",
            ),
            (
                &[Drain, Kill],
                "",
                Some(3),
                "drain node-1, drain node-2, kill server-1",
            ),
            (
                &[Kill],
                "node-2 node-1",
                Some(3),
                "kill node-2, kill node-1, kill node-2",
            ),
            (&[], "router", None, "power-off router, isolate router"),
            (
                &[Isolate, Drain],
                "server-1",
                None,
                "the fault drain applies to none",
            ),
            (&[Kill], "node-3", None, "node-3 is not running"),
            (&[Kill], "node-9", None, "the lab has no host"),
            (&[Disk], "", None, "the hosts share this machine's disk"),
            (&[Kill], "", Some(0), "--rounds must be"),
            (&[Kill], "", Some(usize::MAX), "--rounds must be"),
        ] {
            let selection = Selection {
                faults: faults.to_vec(),
                hosts: hosts.split_whitespace().map(String::from).collect(),
                seed: None,
                rounds,
            };
            match steps(&selection) {
                Ok(steps) => assert_eq!(steps.join(", "), expected),
                Err(error) => assert!(error.starts_with(expected), "{error}"),
            }
        }
    }

    #[test]
    fn a_seed_changes_only_the_order_and_is_reproducible() {
        let seeded = |seed| {
            steps(&Selection {
                seed,
                ..Selection::default()
            })
            .unwrap()
        };
        let all = BTreeSet::from_iter(seeded(None));
        // Seven faults apply to all three running hosts, and a drain applies to the two nodes.
        assert_eq!(all.len(), 7 * 3 + 2);
        let orders = BTreeSet::from_iter((0..50).map(|seed| seeded(Some(seed))));
        assert_eq!(orders.len(), 50);
        assert!(orders.contains(&seeded(Some(7))));
        for order in orders {
            assert_eq!(BTreeSet::from_iter(order), all);
        }
        assert_eq!(split_mix(&mut 0), 0xe220_a839_7b1d_cdaf);
    }
}
