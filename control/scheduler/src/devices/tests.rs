//! Tests the allocation of DRA devices. Each test is a script for [`play`] that publishes
//! ResourceSlices and expects allocations. Objects are YAML in flow style.

use caravel_api::Kind;
use k8s_openapi::api::resource::v1::{AllocationResult, DeviceClass, ResourceSlice};
use serde_json::{Value, json};

use super::*;
use crate::cache::cluster::NodeView;
use crate::cache::listed::Listed;

/// An object whose spec is `base`, overridden by the YAML fields in `spec`.
fn object<K: Kind + serde::de::DeserializeOwned>(name: &str, mut base: Value, spec: &str) -> K {
    let flow_mapping = format!("{{{spec}}}");
    let overrides: BTreeMap<String, Value> = caravel_yaml::from_str(&flow_mapping).unwrap();
    for (key, value) in overrides {
        base[key] = value;
    }
    let namespace =
        if K::resource_type().kind == "ResourceClaim" || K::resource_type().kind == "Pod" {
            "ns"
        } else {
            ""
        };
    serde_json::from_value(
        json!({"metadata": {"name": name, "namespace": namespace, "uid": name}, "spec": base}),
    )
    .unwrap()
}

/// Runs a script, asserts its expected results, and returns all allocations that were made. Each
/// line is one of:
///
/// - `slice SPEC`, `rule SPEC` or `class NAME SPEC`, which adds a ResourceSlice, a DeviceTaintRule
///   or a DeviceClass. A slice is on the node `n1` unless it says otherwise.
/// - `NODE CLAIM [& CLAIM] => EXPECTED`, which allocates the claims of one pod on that node.
///   `EXPECTED` is a list of `REQUEST=DEVICE[:CAPACITY]`, an error message, or `none` if there are
///   not enough devices. Allocated devices stay in use for the following lines.
/// - `# TEXT`, which is a comment.
///
/// In a claim, `ONE` stands for a request `r` for any one device, and `ANY` for the DeviceClass
/// that selects all devices. All devices have the driver `d.io`. By default, each slice is a pool
/// of its own, named `o` and the index of its line.
fn play(script: &str) -> Vec<AllocationResult> {
    let mut objects = Listed::default();
    // The inventory has the published devices and their usage.
    let mut inventory = Inventory::default();
    let mut allocations = Vec::new();
    objects
        .add::<DeviceClass>(&object("any", json!({}), ""))
        .unwrap();
    for (number, line) in script.lines().enumerate() {
        let (verb, rest) = line.trim().split_once(' ').unwrap();
        let name = format!("o{number}");
        match verb {
            "#" => {}
            "slice" => {
                let mut base = json!({"driver": "d.io", "pool": {"name": name, "generation": 1, "resourceSliceCount": 1}});
                let placement_fields = ["allNodes", "nodeSelector", "perDevice"];
                if !placement_fields.iter().any(|field| rest.contains(field)) {
                    base["nodeName"] = "n1".into();
                }
                inventory.set_slice(
                    &name,
                    Some(Arc::new(object::<ResourceSlice>(&name, base, rest))),
                );
            }
            "rule" => objects
                .add::<DeviceTaintRule>(&object(&name, json!({}), rest))
                .unwrap(),
            "class" => {
                let (name, spec) = rest.split_once(' ').unwrap();
                objects
                    .add::<DeviceClass>(&object(name, json!({}), spec))
                    .unwrap();
            }
            node => {
                let (claims, expected) = rest.split_once(" => ").unwrap();
                let got = match allocate(node, claims, &mut objects, &inventory) {
                    Ok(grants) => {
                        let mut shown = Vec::new();
                        for allocation in grants.new_allocations() {
                            inventory.usage.add(allocation);
                            allocations.push(allocation.clone());
                            shown.push(show(allocation));
                        }
                        shown.join(" & ")
                    }
                    Err(why) => why.replace("cannot allocate all claims", "none"),
                };
                assert_eq!(got, expected, "line {} of\n{script}", number + 1);
            }
        }
    }
    allocations
}

/// Allocates the claims of one line of a script.
fn allocate(
    node: &str,
    claims: &str,
    objects: &mut Listed,
    inventory: &Inventory,
) -> Result<Grants, String> {
    let claims = claims
        .replace("ONE", "requests: [{name: r, exactly: {ANY}}]")
        .replace("ANY", "deviceClassName: any");
    let mut entries = Vec::new();
    for (index, devices) in claims.split(" & ").enumerate() {
        let name = format!("c{index}");
        objects
            .add::<ResourceClaim>(&object(
                &name,
                json!({}),
                &format!("devices: {{{devices}}}"),
            ))
            .unwrap();
        entries.push(json!({"name": name, "resourceClaimName": name}));
    }
    let pod: Arc<Pod> = Arc::new(object(
        "p",
        json!({"containers": [], "resourceClaims": entries}),
        "",
    ));
    let no_other_requests = Amounts::default();
    let binding_timeout = Duration::ZERO;
    let no_claim_is_pending = |_: &ObjectName| false;
    let devices = Devices::read(
        &pod,
        &no_other_requests,
        binding_timeout,
        &objects.snapshot(),
        &no_claim_is_pending,
    );
    let Some(demand) = devices.demand else {
        return Err(devices.refusal.unwrap_or_default());
    };
    let node = NodeView {
        name: node.to_owned(),
        labels: [("rack".to_owned(), node.to_owned())].into(),
        ..NodeView::default()
    };
    demand.evaluate(node.location(), &node.allocatable, inventory)?;
    Ok(demand.grants(&node.name).unwrap())
}

/// Formats an allocation as a list of `REQUEST=DEVICE[:CAPACITY]`.
fn show(allocation: &AllocationResult) -> String {
    let each = claims::results(allocation).iter().map(|result| {
        let consumed = result.consumed_capacity.iter().flatten();
        let consumed: String = consumed
            .map(|(_, amount)| format!(":{}", amount.0))
            .collect();
        format!("{}={}{consumed}", result.request, result.device)
    });
    each.collect::<Vec<_>>().join(" ")
}

#[test]
fn counts_selectors_and_admin_access() {
    play(
        "slice devices: [{name: a}, {name: b, attributes: {big: {bool: true}}}, {name: c}, {name: d}]
        class big selectors: [{cel: {expression: \"has(device.attributes['d.io'].big)\"}}]
        n2 ONE => none
        n1 requests: [{name: r, exactly: {ANY, count: 5}}] => none
        n1 requests: [{name: r, exactly: {ANY, count: 33}}] => claim ns/c0: number of requested devices 33 exceeds the claim limit of 32
        n1 requests: [{name: r, exactly: {deviceClassName: x}}] => request r: device class x does not exist
        n1 requests: [{name: r, exactly: {ANY, derivedAttributes: [{name: a, expression: b}]}}] => request r: derivedAttributes is not supported
        n1 requests: [{name: r, exactly: {ANY, selectors: [{cel: {expression: \"device.attributes['d.io'].big\"}}]}}] => claim ns/c0: selector #0: CEL runtime error: no such key: big
        # The first claim leaves `b` to the second, which needs a big device.
        n1 requests: [{name: r, exactly: {ANY, count: 2}}] & requests: [{name: s, exactly: {deviceClassName: big}}] => r=a r=c & s=b
        # Only admin access can now get all devices, and it does not use up `d`.
        n1 requests: [{name: r, exactly: {ANY, allocationMode: All}}] => none
        n1 requests: [{name: r, exactly: {ANY, allocationMode: All, adminAccess: true}}] => r=a r=b r=c r=d
        n1 ONE & ONE => none
        n1 ONE => r=d
        n1 ONE => none",
    );
}

#[test]
fn constraints_and_alternatives() {
    // The NUMA node 0 has `a` and `d`, and the NUMA node 1 has `b`, `c` and `e`. `x` has none.
    play(
        "slice devices: [{name: a, attributes: {numa: {int: 0}}}, {name: x}, {name: b, attributes: {numa: {int: 1}}}, {name: c, attributes: {d.io/numa: {int: 1}}}, {name: d, attributes: {numa: {int: 0}}}, {name: e, attributes: {numa: {int: 1}}}]
        # There are only two distinct NUMA nodes.
        n1 requests: [{name: r, exactly: {ANY, count: 3}}], constraints: [{distinctAttribute: d.io/numa}] => none
        # No device has the attribute in this domain.
        n1 requests: [{name: r, exactly: {ANY, count: 2}}], constraints: [{matchAttribute: e.com/numa}] => none
        # No NUMA node has four devices for `r` and one for `s`. The NUMA node 1 has three
        # devices, which is enough for the alternative `two` and for `s`.
        n1 requests: [{name: r, firstAvailable: [{name: four, ANY, count: 4}, {name: two, ANY, count: 2}]}, {name: s, exactly: {ANY}}], constraints: [{matchAttribute: d.io/numa}] => r/two=b r/two=c s=e
        # `a`, `x` and `d` are left, and no two of them are on distinct NUMA nodes. So `r` falls
        # back to `other`, to which the constraint does not apply.
        n1 requests: [{name: r, firstAvailable: [{name: two, ANY, count: 2}, {name: other, ANY, count: 2}]}], constraints: [{requests: [r/two], distinctAttribute: d.io/numa}] => r/other=a r/other=x",
    );
}

#[test]
fn only_complete_and_valid_pools_are_used() {
    // The pool `p` is incomplete until both slices of generation 2 exist. The pool `q` is invalid,
    // which is reported only on its own node, `n1`.
    play(
        "slice pool: {name: p, generation: 1, resourceSliceCount: 1}, devices: [{name: old}]
        slice pool: {name: p, generation: 2, resourceSliceCount: 2}, devices: [{name: a}]
        n1 ONE => none
        slice devices: [{name: x}]
        n1 requests: [{name: r, exactly: {ANY, allocationMode: All}}] => claim ns/c0, request r: asks for all devices, but resource pool d.io/p is currently being updated
        slice pool: {name: p, generation: 2, resourceSliceCount: 2}, nodeName: n2, devices: [{name: b}]
        n1 requests: [{name: r, exactly: {ANY, allocationMode: All}}] => r=x r=a
        slice pool: {name: q, generation: 1, resourceSliceCount: 2}, devices: [{name: twin}]
        slice pool: {name: q, generation: 1, resourceSliceCount: 2}, devices: [{name: twin}]
        n1 ONE => invalid resource pools were encountered: d.io/q: duplicate device name twin
        n2 ONE => r=b
        n2 ONE => none",
    );
}

#[test]
fn taints() {
    // The effect `None` does not block `c`, and a rule without a selector taints nothing. A
    // toleration must also match the taint's value and effect.
    play(
        "slice devices: [{name: a, taints: [{key: k, value: v, effect: NoSchedule}]}, {name: b}, {name: c, taints: [{key: k, effect: None}]}]
        rule deviceSelector: {device: b}, taint: {key: l, effect: NoExecute}
        rule taint: {key: selects-nothing, effect: NoSchedule}
        n1 ONE => r=c
        n1 requests: [{name: r, exactly: {ANY, tolerations: [{key: k, value: w}, {key: l, effect: NoSchedule}]}}] => none
        n1 requests: [{name: r, exactly: {ANY, tolerations: [{key: k, value: v}]}}] => r=a
        n1 requests: [{name: r, exactly: {ANY, tolerations: [{operator: Exists}]}}] => r=b",
    );
}

#[test]
fn partitions_share_counters_across_nodes() {
    // All devices draw on one counter of 4Gi. After `half` and `quarter`, only `last` still fits.
    let part = |name, node, size| {
        format!(
            "{{name: {name}, nodeName: {node}, consumesCounters: [{{counterSet: gpu, counters: {{memory: {{value: {size}}}}}}}]}}"
        )
    };
    let parts = [
        ("whole", "n1", "4Gi"),
        ("half", "n1", "2Gi"),
        ("quarter", "n1", "1Gi"),
        ("far", "n2", "2Gi"),
        ("last", "n2", "1Gi"),
    ];
    play(&format!(
        "slice pool: {{name: p, generation: 1, resourceSliceCount: 2}}, allNodes: true, sharedCounters: [{{name: gpu, counters: {{memory: {{value: 4Gi}}}}}}]
        slice pool: {{name: p, generation: 1, resourceSliceCount: 2}}, perDeviceNodeSelection: true, devices: [{}]
        n1 requests: [{{name: r, exactly: {{ANY, count: 2}}}}] => r=half r=quarter
        n2 ONE => r=last
        n2 ONE => none",
        parts.map(|(name, node, size)| part(name, node, size)).join(", ")
    ));
}

#[test]
fn consumable_capacity() {
    // A device's `requestPolicy` rounds a request up, has a maximum, and supplies a default.
    let wants = |amount| {
        format!(
            "requests: [{{name: r, exactly: {{ANY, capacity: {{requests: {{memory: {amount}}}}}}}}}]"
        )
    };
    let [small, odd, large, huge] = ["1Mi", "2500Mi", "4Gi", "5Gi"].map(wants);
    play(&format!(
        "slice devices: [{{name: a, allowMultipleAllocations: true, capacity: {{memory: {{value: 8Gi, requestPolicy: {{default: 2Gi, validRange: {{min: 1Gi, max: 4Gi, step: 1Gi}}}}}}}}}}]
        # `a` has 8Gi, but one request may take at most 4Gi.
        n1 {huge} => none
        n1 {small} & {odd} => r=a:1Gi & r=a:3Gi
        # 4Gi are left, which is too little for 4Gi + 1Gi, but enough for the default twice.
        n1 {large} & {small} => none
        n1 ONE & ONE => r=a:2Gi & r=a:2Gi
        n1 {small} => none
        slice devices: [{{name: no-memory}}, {{name: little, capacity: {{memory: {{value: 1Gi}}}}}}, {{name: whole, capacity: {{memory: {{value: 6Gi}}}}}}]
        # These devices cannot be shared, so the request takes a whole one that is large enough.
        n1 {large} => r=whole
        slice devices: [{{name: b, allowMultipleAllocations: true, capacity: {{memory: {{value: 9Gi, requestPolicy: {{default: 1Gi, validValues: [1Gi, 4Gi]}}}}}}}}]
        # `b` rounds a request up to 1Gi or 4Gi, and refuses a larger one.
        n1 {huge} => none
        n1 {odd} => r=b:4Gi"
    ));
}

/// The search for devices has a step limit, and skips combinations that cannot succeed.
#[test]
fn device_search_has_a_step_limit_and_prunes_infeasible_combinations() {
    // There are 64 devices. `half` is true for 31 of them, and `pair` has 20 different values.
    let devices = (0..64).map(|n| {
        format!(
            "{{name: d{n}, attributes: {{half: {{bool: {}}}, pair: {{int: {}}}}}}}",
            n < 31,
            n % 20
        )
    });
    let devices = devices.collect::<Vec<_>>().join(", ");
    let first_32_not_in_half = (31..63)
        .map(|n| format!("r=d{n}"))
        .collect::<Vec<_>>()
        .join(" ");
    play(&format!(
        "slice devices: [{devices}]
        # No 21 devices have distinct values, so the search reaches its step limit.
        n1 requests: [{{name: r, exactly: {{ANY, count: 21}}}}], constraints: [{{distinctAttribute: d.io/pair}}] => timed out trying to allocate devices
        # The other searches must finish without trying every combination.
        n1 requests: [{{name: r, exactly: {{ANY, count: 16}}}}, {{name: s, exactly: {{ANY, selectors: [{{cel: {{expression: 'false'}}}}]}}}}] => none
        n1 requests: [{{name: r, exactly: {{ANY, count: 32}}}}], constraints: [{{matchAttribute: d.io/half}}] => {first_32_not_in_half}
        # These claims need 33 devices, and only 32 are left.
        n1 requests: [{{name: r, exactly: {{ANY, count: 16}}}}] & requests: [{{name: r, exactly: {{ANY, count: 17}}}}] => none"
    ));
}

#[test]
fn an_allocation_records_its_node_selector_and_configuration() {
    // `slow` has binding conditions, so it is chosen only when no other device is available.
    let allocations = play(
        "class tuned config: [{opaque: {driver: d.io, parameters: {from: class}}}]
        slice devices: [{name: slow, bindingConditions: [Up], bindingFailureConditions: [Down], bindsToNode: true}], allNodes: true
        slice devices: [{name: a}], allNodes: true
        slice devices: [{name: b}, {name: c}], nodeSelector: {nodeSelectorTerms: [{matchExpressions: [{key: rack, operator: In, values: [n1]}]}]}
        n1 ONE => r=a
        n1 requests: [{name: r, exactly: {deviceClassName: tuned}}, {name: s, firstAvailable: [{name: one, deviceClassName: tuned}, {name: two, ANY}]}], config: [{requests: [s/two], opaque: {driver: d.io, parameters: {}}}, {requests: [s], opaque: {driver: d.io, parameters: {from: claim}}}] => r=b s/one=c
        n2 ONE => r=slow",
    );
    let [everywhere, rack, slow] =
        [0, 1, 2].map(|index| serde_json::to_value(&allocations[index]).unwrap());
    assert_eq!(everywhere["nodeSelector"], Value::Null);
    let terms = |allocation: &Value| allocation["nodeSelector"]["nodeSelectorTerms"].clone();
    assert_eq!(
        terms(&rack),
        json!([{"matchExpressions": [{"key": "rack", "operator": "In", "values": ["n1"]}]}])
    );
    assert_eq!(
        terms(&slow),
        json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n2"]}]}])
    );
    assert_eq!(
        rack["devices"]["config"],
        json!([
            {"source": "FromClass", "requests": ["r", "s/one"], "opaque": {"driver": "d.io", "parameters": {"from": "class"}}},
            {"source": "FromClaim", "requests": ["s"], "opaque": {"driver": "d.io", "parameters": {"from": "claim"}}},
        ])
    );
    // The device `slow` has binding conditions, and a timeout of 10 seconds. Each case is the
    // condition that its driver reports, the seconds since the allocation, and the expected result:
    // the time left to wait, `None` if the device is ready, or an error.
    let since = allocations[2].allocation_timestamp.clone().unwrap().0;
    for (condition, seconds, expected) in [
        ("Other", 4, Ok(Some(Duration::from_secs(6)))),
        ("Other", 10, Err("device binding timeout: claim=c")),
        ("Up", 99, Ok(None)),
        (
            "Down",
            0,
            Err("device binding failed: claim=c, reason=R, message=\"m\""),
        ),
    ] {
        let conditions = json!([{"type": condition, "status": "True", "reason": "R", "message": "m", "lastTransitionTime": time::rfc3339(since)}]);
        // The pool `o1` is the slice on the second line of the script.
        let devices =
            json!([{"driver": "d.io", "pool": "o1", "device": "slow", "conditions": conditions}]);
        let claim =
            json!({"metadata": {"name": "c"}, "status": {"allocation": slow, "devices": devices}});
        let got = binding::remaining_wait(
            &serde_json::from_value(claim).unwrap(),
            Duration::from_secs(10),
            time::after(since, seconds),
        );
        assert_eq!(got, expected.map_err(str::to_owned), "{condition}");
    }
}

#[test]
fn init_containers_reuse_the_devices_of_other_containers_for_an_extended_resource() {
    let container = |name, gpus, other_fields| {
        format!(
            "{{name: {name}, resources: {{requests: {{cpu: '1', e.com/gpu: '{gpus}'}}}}, {other_fields}}}"
        )
    };
    let init = [
        container("early", 4, ""),
        container("side", 1, "restartPolicy: Always"),
        container("late", 5, ""),
        container("small", 1, ""),
    ];
    let spec = format!(
        "initContainers: [{}], containers: [{}, {}]",
        init.join(", "),
        container("main", 2, ""),
        container("idle", 0, "")
    );
    let classes = [(
        "e.com/gpu".to_owned(),
        Arc::new(object("gpu", json!({}), "")),
    )];
    let (claim, mappings) = extended::claim(&object("p", json!({}), &spec), &classes.into());
    let requests = request::spec(&claim)
        .unwrap()
        .requests
        .iter()
        .flatten()
        .map(|request| {
            let users = mappings
                .iter()
                .filter(|mapping| mapping.request_name == request.name);
            let users: Vec<_> = users
                .map(|mapping| mapping.container_name.as_str())
                .collect();
            format!(
                "{} {} {}",
                request.name,
                request.exactly.as_ref().unwrap().count.unwrap(),
                users.join(",")
            )
        });
    // An init container exits before the later containers start, so it can reuse their devices:
    //
    // - `early` needs 4: 1 of `side`, 2 of `main`, and 1 more.
    // - `late` needs 5: 2 of `main`, and 3 more. The sidecar `side` is already running by then.
    // - `small` needs 1, which it takes from `main`.
    //
    // `early` and `late` run one after the other, so they share one request for 3 more devices.
    // Each line has a request's name, its number of devices, and the containers that use it. The
    // name has a container's position, counted from 0: `side` is 1, `late` is 2, and `main` is 4.
    assert_eq!(
        requests.collect::<Vec<_>>(),
        [
            "container-1-request-1 1 side,early",
            "container-2-request-1 3 early,late",
            "container-4-request-1 2 main,early,late,small"
        ]
    );
}
