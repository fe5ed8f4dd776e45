//! How containers end: sidecars last, and restarts by a container's own rules.

use super::*;

#[test]
fn a_sidecar_outlives_the_main_container_within_one_grace_period() {
    let side = json!({"name": "side", "image": "a:1", "restartPolicy": "Always"});
    let pod = deleted(
        pod(json!({"initContainers": [side], "containers": [{"name": "main", "image": "a:1"}]})),
        30,
    );
    for (main, now, expected) in [
        (running(1), 0, ("main", 30)),
        (ended(1, 0, 0, 0, 10), 10, ("side", 20)),
        (ended(1, 0, 137, 0, 30), 30, ("side", 2)),
    ] {
        let mut seen = with(with(ready(), "side", vec![running(0)]), "main", vec![main]);
        seen.ending = Some(at(0));
        let steps = plan(&pod, &seen, at(now));
        let [
            Step::Stop {
                container, grace, ..
            },
        ] = &steps[..]
        else {
            panic!("{steps:?}")
        };
        assert_eq!((container.as_str(), *grace), expected);
    }
}

#[test]
fn a_containers_rules_come_before_the_pods_policy() {
    let rule = json!({"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}});
    let pod = pod(
        json!({"containers": [{"name": "main", "restartPolicy": "Never", "restartPolicyRules": [rule]}]}),
    );
    for (code, phase) in [(42, "Running"), (1, "Failed"), (0, "Succeeded")] {
        let seen = with(ready(), "main", vec![ended(0, 0, code, 0, 1)]);
        assert_eq!(status(&pod, &seen, None, at(2)).phase.unwrap(), phase);
    }
}
