//! The columns that `kubectl get` prints for the workload kinds, PodTemplates and
//! ControllerRevisions.

use jiff::Timestamp;
use serde_json::Value;

use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, labels, list_at, name, number_at, text_at, value_at,
};

pub(crate) const PRINTERS: Printers = &[
    ("", "PodTemplate", &POD_TEMPLATE),
    ("", "ReplicationController", &REPLICATION_CONTROLLER),
    ("apps", "ControllerRevision", &CONTROLLER_REVISION),
    ("apps", "DaemonSet", &DAEMON_SET),
    ("apps", "Deployment", &DEPLOYMENT),
    ("apps", "ReplicaSet", &REPLICA_SET),
    ("apps", "StatefulSet", &STATEFUL_SET),
];

pub(super) const CONTAINERS: Column =
    Column::text("Containers", "Names of each container in the template.").wide();
pub(super) const IMAGES: Column = Column::text(
    "Images",
    "Images referenced by each container in the template.",
)
.wide();
const SELECTOR: Column = Column::text("Selector", "Label selector for pods.").wide();

const DEPLOYMENT: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Ready", "Number of the pod with ready state"),
        Column::number(
            "Up-to-date",
            "Total number of non-terminated pods targeted by this deployment that have the desired template spec.",
        ),
        Column::number(
            "Available",
            "Total number of available pods (ready for at least minReadySeconds) targeted by this deployment.",
        ),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |object, now| {
        let mut cells = vec![
            name(object),
            format!(
                "{}/{}",
                number_at(object, "status.readyReplicas"),
                number_at(object, "spec.replicas")
            )
            .into(),
            number_at(object, "status.updatedReplicas").into(),
            number_at(object, "status.availableReplicas").into(),
        ];
        cells.extend(trailing_cells(object, now));
        cells
    },
};

const REPLICA_SET: Printer = Printer {
    columns: &[
        NAME,
        Column::number("Desired", "Replicas is the number of desired pods."),
        Column::number(
            "Current",
            "Replicas is the most recently observed number of non-terminating pods.",
        ),
        Column::number(
            "Ready",
            "The number of non-terminating pods targeted by this ReplicaSet with a Ready Condition.",
        ),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: replica_cells,
};

const REPLICATION_CONTROLLER: Printer = Printer {
    columns: &[
        NAME,
        Column::number("Desired", "Replicas is the number of desired replicas."),
        Column::number(
            "Current",
            "Replicas is the most recently observed number of replicas.",
        ),
        Column::number(
            "Ready",
            "The number of ready replicas for this replication controller.",
        ),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: replica_cells,
};

/// The cells of a ReplicaSet or a ReplicationController.
fn replica_cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let mut cells = vec![
        name(object),
        number_at(object, "spec.replicas").into(),
        number_at(object, "status.replicas").into(),
        number_at(object, "status.readyReplicas").into(),
    ];
    cells.extend(trailing_cells(object, now));
    cells
}

const DAEMON_SET: Printer = Printer {
    columns: &[
        NAME,
        Column::number(
            "Desired",
            "The total number of nodes that should be running the daemon pod (including nodes correctly running the daemon pod).",
        ),
        Column::number(
            "Current",
            "The number of nodes that are running at least 1 daemon pod and are supposed to run the daemon pod.",
        ),
        Column::number(
            "Ready",
            "The number of nodes that should be running the daemon pod and have one or more of the daemon pod running with a Ready Condition.",
        ),
        Column::number(
            "Up-to-date",
            "The total number of nodes that are running updated daemon pod",
        ),
        Column::number(
            "Available",
            "The number of nodes that should be running the daemon pod and have one or more of the daemon pod running and available (ready for at least spec.minReadySeconds)",
        ),
        Column::text(
            "Node Selector",
            "NodeSelector is a selector which must be true for the pod to fit on a node.",
        ),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |object, now| {
        let counts = [
            "desiredNumberScheduled",
            "currentNumberScheduled",
            "numberReady",
            "updatedNumberScheduled",
            "numberAvailable",
        ];
        let status = value_at(object, "status");
        let mut cells = vec![name(object)];
        cells.extend(counts.map(|count| Value::from(number_at(status, count))));
        cells.push(labels(value_at(object, "spec.template.spec.nodeSelector")).into());
        cells.extend(trailing_cells(object, now));
        cells
    },
};

const CONTROLLER_REVISION: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Controller", "Controller of the object"),
        Column::number(
            "Revision",
            "Revision indicates the revision of the state represented by Data.",
        ),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            controller(object).into(),
            number_at(object, "revision").into(),
            age(object, now),
        ]
    },
};

/// The controlling owner, such as `daemonset.apps/name`.
fn controller(object: &Value) -> String {
    let owners = list_at(object, "metadata.ownerReferences");
    let Some(owner) = owners.iter().find(|owner| owner["controller"] == true) else {
        return "<none>".to_owned();
    };
    let kind = text_at(owner, "kind").to_lowercase();
    match text_at(owner, "apiVersion").split_once('/') {
        Some((group, _)) => format!("{kind}.{group}/{}", text_at(owner, "name")),
        None => format!("{kind}/{}", text_at(owner, "name")),
    }
}

const POD_TEMPLATE: Printer = Printer {
    columns: &[
        NAME,
        // Priority 0 shows these columns even without `-o wide`.
        Column {
            priority: 0,
            ..CONTAINERS
        },
        Column {
            priority: 0,
            ..IMAGES
        },
        Column::text("Pod Labels", "The labels for the pod template."),
    ],
    cells: |object, _| {
        // A PodTemplate has its `template` at the top level, and not in a `spec`.
        let [containers, images, _selector] = template_cells(object);
        let pod_labels = labels(value_at(object, "template.metadata.labels"));
        vec![name(object), containers, images, pod_labels.into()]
    },
};

const STATEFUL_SET: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Ready", "Number of the pod with ready state"),
        AGE,
        CONTAINERS,
        IMAGES,
    ],
    cells: |object, now| {
        let [age, containers, images, _selector] = trailing_cells(object, now);
        let (ready, wanted) = (
            number_at(object, "status.readyReplicas"),
            number_at(object, "spec.replicas"),
        );
        let ready = format!("{ready}/{wanted}").into();
        vec![name(object), ready, age, containers, images]
    },
};

/// The Age, Containers, Images and Selector cells of a workload.
fn trailing_cells(object: &Value, now: Timestamp) -> [Value; 4] {
    let [containers, images, selector] = template_cells(value_at(object, "spec"));
    [age(object, now), containers, images, selector]
}

/// The Containers, Images and Selector cells for a workload's `spec`.
pub(super) fn template_cells(spec: &Value) -> [Value; 3] {
    let containers = list_at(spec, "template.spec.containers");
    let joined = |field: &str| {
        containers
            .iter()
            .map(|container| text_at(container, field))
            .collect::<Vec<_>>()
            .join(",")
    };
    [
        joined("name").into(),
        joined("image").into(),
        crate::table::printer::selector(&spec["selector"]),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_deployment_is_printed_as_upstream() {
        let object = json!({"metadata": {"name": "web", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"replicas": 3, "selector": {"matchLabels": {"app": "web"}}, "template": {"spec": {"containers": [{"name": "a", "image": "x:1"}, {"name": "b", "image": "y"}]}}},
            "status": {"readyReplicas": 2, "updatedReplicas": 3}});
        let cells = (DEPLOYMENT.cells)(&object, "2026-01-01T00:01:00Z".parse().unwrap());
        assert_eq!(
            Value::from(cells),
            json!(["web", "2/3", 3, 0, "60s", "a,b", "x:1,y", "app=web"])
        );
    }

    #[test]
    fn other_workloads_are_printed_as_upstream() {
        let template = json!({"metadata": {"labels": {"app": "a"}}, "spec": {"nodeSelector": {"disk": "ssd"}, "containers": [{"name": "c", "image": "i"}]}});
        let owner = json!([{"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "logs", "controller": true}]);
        let object = json!({
            "metadata": {"name": "x", "creationTimestamp": "2026-01-01T00:00:00Z", "ownerReferences": owner}, "revision": 2, "template": template,
            "spec": {"replicas": 2, "selector": {"app": "a"}, "template": template},
            "status": {"replicas": 1, "desiredNumberScheduled": 5, "currentNumberScheduled": 4, "numberReady": 3, "updatedNumberScheduled": 2, "numberAvailable": 1}
        });
        for (printer, expected) in [
            (
                &REPLICATION_CONTROLLER,
                json!(["x", 2, 1, 0, "60s", "c", "i", "app=a"]),
            ),
            (
                &DAEMON_SET,
                json!(["x", 5, 4, 3, 2, 1, "disk=ssd", "60s", "c", "i", "app=a"]),
            ),
            (
                &CONTROLLER_REVISION,
                json!(["x", "daemonset.apps/logs", 2, "60s"]),
            ),
            (&POD_TEMPLATE, json!(["x", "c", "i", "app=a"])),
        ] {
            let cells = (printer.cells)(&object, "2026-01-01T00:01:00Z".parse().unwrap());
            assert_eq!(Value::from(cells), expected);
        }
    }
}
