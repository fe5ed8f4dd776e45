//! Checks that nothing exclusive is given out twice: an IP address, a port, a pod CIDR, a volume
//! that only one claim, node or pod may use, or the name of a StatefulSet's pod.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;

use crate::cluster::world::State;
use crate::invariants::objects::{Object, Objects, items};
use crate::workload::apps;

/// Checks that `changed` shares nothing exclusive with another object of its kind.
pub fn check(objects: &Objects, changed: &Object) -> anyhow::Result<()> {
    let held = holdings(changed);
    if held.is_empty() {
        return Ok(());
    }
    for other in objects
        .list(changed.kind())
        .filter(|other| other.name() != changed.name())
    {
        if let Some(shared) = holdings(other).iter().find(|thing| held.contains(thing)) {
            bail!("{} and {} share {shared}", changed.name(), other.name());
        }
    }
    Ok(())
}

/// Describes each exclusive resource that `object` holds.
fn holdings(object: &Object) -> Vec<String> {
    let spec = &object["spec"];
    let mut held = Vec::new();
    let mut hold = |resource: &str, value: &serde_json::Value| {
        // An unset field holds nothing, and neither does the `clusterIP` of a headless Service.
        if !value.is_null() && *value != "None" {
            held.push(format!("{resource} {value}"));
        }
    };
    match object.kind() {
        "Service" => {
            hold("the address", &spec["clusterIP"]);
            for port in items(&spec["ports"]) {
                hold("the node port", &port["nodePort"]);
            }
        }
        "Node" => hold("the pod range", &spec["podCIDR"]),
        "PersistentVolumeClaim" => hold("the volume", &spec["volumeName"]),
        "VolumeAttachment" => hold("the volume", &spec["source"]["persistentVolumeName"]),
        "Pod" if !object.node().is_empty() && !object.is_finished() => {
            for port in items(&spec["containers"][0]["ports"]) {
                hold(&format!("{}'s port", object.node()), &port["hostPort"]);
            }
            for volume in items(&spec["volumes"]) {
                // In the simulated workload, only the claims of databases are not ReadWriteOncePod.
                if !apps::is_database(object) {
                    hold("the claim", &volume["persistentVolumeClaim"]["claimName"]);
                }
            }
        }
        _ => {}
    }
    held
}

/// Checks that no two running pods have the same name or address, and that no container runs twice.
/// This function examines the simulated processes on the nodes, because the API cannot show two
/// pods of one name, and may show an old address.
pub fn check_identities(state: &State) -> anyhow::Result<()> {
    let mut holders = BTreeMap::new();
    let mut containers = BTreeSet::new();
    for process in state.processes.running.values() {
        for identity in [&process.pod, &process.address] {
            let previous_holder = holders.insert(identity, process);
            if let Some(other) = previous_holder
                && other.pod_uid != process.pod_uid
            {
                bail!(
                    "{identity} runs on node-{} and on node-{}",
                    other.node,
                    process.node
                );
            }
        }
        // `program` is the container's command, which is unique within its pod.
        let is_first_run = containers.insert((&process.pod_uid, &process.program));
        if !is_first_run {
            bail!("{} runs {} twice at once", process.pod, process.program);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn two_objects_must_not_share_an_exclusive_resource() {
        let volumes = json!([{ "persistentVolumeClaim": { "claimName": "data" } }]);
        // Two objects get the same `spec`. The last column says whether that is a conflict.
        for (kind, spec, is_conflict) in [
            ("Service", json!({ "clusterIP": "10.43.0.9" }), true),
            ("Service", json!({ "clusterIP": "None" }), false),
            ("Service", json!({ "ports": [{ "nodePort": 30000 }] }), true),
            ("Node", json!({ "podCIDR": "10.42.1.0/24" }), true),
            ("PersistentVolumeClaim", json!({ "volumeName": "a" }), true),
            ("Pod", json!({ "nodeName": "a", "volumes": volumes }), true),
            // A pod holds nothing until it is scheduled.
            ("Pod", json!({ "volumes": volumes }), false),
        ] {
            let object = |name| json!({ "kind": kind, "metadata": { "name": name }, "spec": spec });
            let mut objects = Objects::default();
            let is_deletion = false;
            objects.apply(object("one").into(), is_deletion);
            let result = check(&objects, &object("two").into());
            assert_eq!(result.is_err(), is_conflict, "{kind} {spec}");
        }
    }
}
