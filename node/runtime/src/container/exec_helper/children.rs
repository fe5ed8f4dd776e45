//! Kills an exec probe or hook with everything that it started: the processes of its session, and all their descendants.
//!
//! Only processes in the container's cgroup are considered. All get SIGSTOP before any is killed,
//! so that none can fork, lose its parent, or run the next line of a script in the meantime.

use std::collections::{BTreeMap, BTreeSet};

use crate::host::cgroup::Hierarchy;
use crate::state::Process;

/// The limit on search rounds. Processes that fork faster than they are found survive, and only the
/// container's resource limits restrain them.
const MAX_ROUNDS: usize = 32;

#[derive(Clone, Copy)]
struct Relations {
    pid: i32,
    parent: i32,
    session: i32,
}

/// Kills the session of `leader` in the cgroup `group`, with all descendants. `leader` must not
/// have been reaped yet, or its PID could be reused.
pub fn kill(leader: i32, group: &str) {
    let hierarchy = Hierarchy::detect();
    let mut stopped = BTreeMap::new();
    for _ in 0..MAX_ROUNDS {
        let all: Vec<_> = hierarchy
            .processes(group)
            .into_iter()
            .filter_map(relations)
            .collect();
        let before = stopped.len();
        for pid in session_and_descendants(leader, &all) {
            if let Some(process) = Process::of(pid)
                && !stopped.contains_key(&pid)
            {
                let _ = process.signal(libc::SIGSTOP);
                stopped.insert(pid, process);
            }
        }
        if stopped.len() == before {
            break;
        }
    }
    for process in stopped.values() {
        let _ = process.signal(libc::SIGKILL);
    }
}

fn relations(pid: i32) -> Option<Relations> {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // After the command's name: state, parent, process group, session.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let _state = fields.next()?;
    let parent = fields.next()?.parse().ok()?;
    let _process_group = fields.next()?;
    let session = fields.next()?.parse().ok()?;
    Some(Relations {
        pid,
        parent,
        session,
    })
}

fn session_and_descendants(leader: i32, all: &[Relations]) -> BTreeSet<i32> {
    // A process counts as a child both of its parent and of its session's leader.
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for process in all {
        children
            .entry(process.parent)
            .or_default()
            .push(process.pid);
        children
            .entry(process.session)
            .or_default()
            .push(process.pid);
    }
    let (mut session_and_descendants, mut pending) = (BTreeSet::new(), vec![leader]);
    while let Some(pid) = pending.pop() {
        if session_and_descendants.insert(pid) {
            pending.extend(children.get(&pid).into_iter().flatten());
        }
    }
    session_and_descendants
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_session_and_its_descendants_are_selected() {
        // Each row has a PID, its parent and its session.
        let all = [
            (10, 5, 10),  // the container's first process
            (11, 10, 10), // its child
            (20, 6, 20),  // the probe
            (21, 20, 20), // a child
            (22, 10, 20), // an orphan
            (23, 22, 23), // the orphan's child, in a session of its own
            (24, 10, 23), // an orphan of that session
            (30, 7, 30),  // another probe
        ]
        .map(|(pid, parent, session)| Relations {
            pid,
            parent,
            session,
        });
        assert_eq!(
            Vec::from_iter(session_and_descendants(20, &all)),
            [20, 21, 22, 23, 24]
        );
    }
}
