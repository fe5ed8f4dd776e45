//! Describes what changed between two snapshots of the cluster's nodes and pods. Each change is one
//! line in the timeline of a chaos test's report.

use crate::snapshot::{NodeState, Phase, PodState, Snapshot};

pub(crate) fn changes(before: &Snapshot, now: &Snapshot) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(leader) = now.leader.as_ref().filter(|_| now.leader != before.leader) {
        lines.push(format!("{leader} is the leader"));
    }
    for (name, node) in &now.nodes {
        if let Some(earlier) = before.nodes.get(name) {
            lines.extend(of_node(name, earlier, node));
        }
    }
    for (uid, pod) in &before.pods {
        if !now.pods.contains_key(uid) {
            lines.push(pod_line(pod, "is deleted"));
        }
    }
    for (uid, pod) in &now.pods {
        lines.extend(of_pod(before.pods.get(uid), pod));
    }
    lines
}

pub(crate) fn new_warnings<'a>(before: &Snapshot, now: &'a Snapshot) -> Vec<&'a str> {
    let warnings = now.warnings.iter();
    let new = warnings.filter(|(key, _)| !before.warnings.contains_key(*key));
    new.map(|(_, text)| text.as_str()).collect()
}

fn of_node(name: &str, before: &NodeState, now: &NodeState) -> Vec<String> {
    let mut lines = Vec::new();
    if before.is_ready != now.is_ready {
        let state = if now.is_ready { "Ready" } else { "NotReady" };
        lines.push(format!("{name} is {state}"));
    }
    for taint in now.taints.difference(&before.taints) {
        lines.push(format!("{name} gets the taint {taint}"));
    }
    for taint in before.taints.difference(&now.taints) {
        lines.push(format!("{name} loses the taint {taint}"));
    }
    lines
}

fn of_pod(before: Option<&PodState>, now: &PodState) -> Vec<String> {
    let mut lines = Vec::new();
    if before.is_some_and(|before| before.restarts < now.restarts) {
        lines.push(pod_line(now, "restarts a container"));
    }
    if before.is_none_or(|before| before.phase != now.phase) {
        let state = match &now.phase {
            Phase::Unschedulable => "fits on no node".to_owned(),
            Phase::NotReady if before.is_some_and(|before| before.phase == Phase::Ready) => {
                "is not ready".to_owned()
            }
            Phase::NotReady => "is starting".to_owned(),
            Phase::Ready => "is ready".to_owned(),
            Phase::Terminating => "is terminating".to_owned(),
            Phase::Succeeded => "has succeeded".to_owned(),
            Phase::Failed(reason) if reason.is_empty() => "has failed".to_owned(),
            Phase::Failed(reason) => format!("has failed: {reason}"),
        };
        lines.push(pod_line(now, &state));
    }
    lines
}

fn pod_line(pod: &PodState, state: &str) -> String {
    let on = if pod.node.is_empty() { "" } else { " on " };
    format!("pod {}/{}{on}{} {state}", pod.namespace, pod.name, pod.node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::parse_snapshot;

    #[test]
    fn each_change_is_one_line() {
        // Each state is a list of words. `n` is a Ready node, `n:down` a NotReady one, and `n:old`
        // one with the taint `old`. `a@n` is a ready pod on the node `n`, and `a@n:PHASE` one in
        // another phase.
        for (before, now, expected) in [
            ("n a@n", "n a@n", ""),
            (
                "n a@n",
                "n:down a@n:starting",
                "n is NotReady; pod default/a on n is not ready",
            ),
            (
                "n:old",
                "n:new",
                "n gets the taint new; n loses the taint old",
            ),
            (
                "a@n",
                "b@:pending",
                "pod default/a on n is deleted; pod default/b fits on no node",
            ),
            (
                "a@n",
                "a@n:Evicted b@m:starting",
                "pod default/a on n has failed: Evicted; pod default/b on m is starting",
            ),
        ] {
            assert_eq!(
                changes(&parse_snapshot(before), &parse_snapshot(now)).join("; "),
                expected
            );
        }
    }

    #[test]
    fn elections_restarts_and_new_warnings_are_changes() {
        let mut before = parse_snapshot("a@n");
        before.warnings.insert("1".into(), "old".into());
        let mut now = before.clone();
        now.leader = Some("server-2".into());
        now.warnings.insert("2".into(), "new".into());
        now.pods.get_mut("a").unwrap().restarts = 1;
        let expected = [
            "server-2 is the leader",
            "pod default/a on n restarts a container",
        ];
        assert_eq!(changes(&before, &now), expected);
        assert_eq!(new_warnings(&before, &now), ["new"]);
    }
}
