//! Tests the scheduler's state machine with scripts that change objects and expect *steps*: the
//! writes or extender calls that the scheduler decides on. No step is executed, and the test
//! controls the clock. `Fixture::play` defines the scripts' syntax. For example:
//!
//! ```text
//! node a 2               a node with 2 CPUs
//! pod x 2 nodeName: a    a pod that runs there, and requests 2 CPUs
//! pod p 1                a pending pod that requests 1 CPU
//! = p waits              the scheduler attempts p, and finds no node
//! delete x
//! = p on a               the scheduler binds p to a
//! ```

use std::time::Duration;

use caravel_api::Kind;
use caravel_controllers::fake::FakeExecutor;
use caravel_store::Store;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};

use super::*;

struct Fixture {
    store: Store,
    scheduler: Scheduler,
    now: Instant,
}

impl Fixture {
    async fn new(config: &str) -> Fixture {
        let text = format!(
            "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n{config}"
        );
        Fixture {
            store: Store::memory().await.unwrap(),
            scheduler: Scheduler::new(Config::parse(&text).unwrap().into(), Arc::default()),
            now: Instant::now(),
        }
    }

    /// Runs a script. Each line is one of:
    ///
    /// - `node NAME CPU YAML` or `pod NAME CPU YAML`, which creates or updates the object with
    ///   these further fields.
    /// - `budget APP ALLOWED`, a PodDisruptionBudget that allows this many disruptions of the pods
    ///   with the label `app=APP`.
    /// - `namespace NAME TEAM`, a Namespace with the label `team`.
    /// - `policy APP`, a NetworkPolicy for the pods with the label `app=APP`.
    /// - `setting NAME=VALUE`, the network settings that nodes inherit.
    /// - `delete POD`.
    /// - `= STEPS`, which runs the scheduler and expects these steps, such as `p on a` for a
    ///   binding, or `p waits` for a failed attempt. A bare `=` expects that no pod is attempted.
    async fn play(&mut self, script: &str) {
        for (index, line) in script.lines().enumerate() {
            let line = line.trim();
            match line.strip_prefix('=') {
                Some(expected) => assert_eq!(
                    self.steps(),
                    expected.trim(),
                    "line {} of\n{script}",
                    index + 1
                ),
                None => self.apply_change(line).await,
            }
        }
    }

    /// Carries out a line that changes an object, and notifies the scheduler.
    async fn apply_change(&mut self, line: &str) {
        let mut words = line.splitn(4, ' ');
        let [keyword, name, argument, yaml] =
            std::array::from_fn(|_| words.next().unwrap_or_default());
        // A deleted pod stays in the store. Only the scheduler learns of the deletion.
        let is_deleted = keyword == "delete";
        if !is_deleted {
            FakeExecutor::new(self.store.clone())
                .put(&object(keyword, name, argument, yaml))
                .await
                .unwrap();
        }
        let snapshot = self.store.snapshot();
        match keyword {
            "budget" | "policy" | "setting" => {}
            "namespace" => self.scheduler.namespaces_changed(&snapshot, self.now),
            "node" => {
                let node = snapshot
                    .entry(&Node::resource_type().key("", name))
                    .unwrap();
                self.scheduler.node_changed(&node, is_deleted, self.now);
            }
            "pod" | "delete" => {
                let pod = snapshot
                    .entry(&Pod::resource_type().key("ns", name))
                    .unwrap();
                self.scheduler
                    .pod_changed(&pod, is_deleted, &snapshot, self.now);
            }
            _ => panic!("unknown keyword in {line:?}"),
        }
    }

    /// Returns the steps that the scheduler produces once every back-off has expired.
    fn steps(&mut self) -> String {
        self.now += Duration::from_secs(10);
        self.scheduler.flush(self.now);
        let name = |pod: &StoredPod| pod.name().name;
        let steps = std::iter::from_fn(|| self.scheduler.next(&self.store.snapshot(), self.now));
        let lines = steps.map(|Step { pod, work }| match work {
            Work::Bind(node) => format!("{} on {node}", name(&pod)),
            Work::Preempt { victims, .. } => format!(
                "{} evicts {}",
                name(&pod),
                victims.iter().map(name).collect::<Vec<_>>().join(" ")
            ),
            Work::RankByExtenders(_) => format!("{} calls extenders", name(&pod)),
            _ => format!("{} waits", name(&pod)),
        });
        lines.collect::<Vec<_>>().join(", ")
    }

    fn pod(&self, name: &str) -> StoredPod {
        let found = StoredPod::get(&self.store.snapshot(), &ObjectName::new("ns", name));
        found.unwrap().0
    }

    /// Tells the scheduler that the step for the pod `name` has finished with `outcome`.
    fn finish_step(&mut self, name: &str, outcome: Outcome) {
        self.scheduler
            .process_outcome(&self.pod(name), outcome, &self.store.snapshot(), self.now);
    }
}

/// Builds the object of a script's line. A pod's label `app` is its name without digits, and a
/// node's label `host` is its name. In the YAML, `REQUIRED` abbreviates the field of required
/// affinity terms, and `DB` selects the pods with `app=db` on the same host.
fn object(keyword: &str, name: &str, argument: &str, yaml: &str) -> Value {
    let mut object = match keyword {
        "node" => {
            json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"host": name}},
            "status": {"allocatable": {"cpu": argument, "pods": "9"}}})
        }
        "namespace" => {
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": {"team": argument}}})
        }
        "pod" => json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": "ns", "uid": name, "labels": {"app": name.trim_end_matches(char::is_numeric)}},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": argument}}}]}}),
        "budget" => {
            json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": name, "namespace": "ns"},
            "spec": {"selector": {"matchLabels": {"app": name}}}, "status": {"disruptionsAllowed": argument.parse::<i32>().unwrap()}})
        }
        "policy" => {
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name, "namespace": "ns"},
            "spec": {"podSelector": {"matchLabels": {"app": name}}}})
        }
        "setting" => json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
            "metadata": {"name": "kubernetes", "annotations": {caravel_rpc::NODE_NETWORK: name}}}),
        _ => panic!("unknown keyword {keyword:?}"),
    };
    let yaml = yaml
        .replace("REQUIRED", "requiredDuringSchedulingIgnoredDuringExecution")
        .replace(
            "DB",
            "topologyKey: host, labelSelector: {matchLabels: {app: db}}",
        );
    for (key, value) in
        caravel_yaml::from_str::<HashMap<String, Value>>(&format!("{{{yaml}}}")).unwrap()
    {
        let part = match key.as_str() {
            "labels" | "deletionTimestamp" | "generation" => "metadata",
            "nominatedNodeName" | "nodeInfo" | "phase" => "status",
            _ => "spec",
        };
        object[part][key] = value;
    }
    object
}

/// Runs several scripts, which are separated by blank lines, each on a new scheduler.
async fn play_each(config: &str, scripts: &str) {
    for script in scripts.trim().split("\n\n") {
        Fixture::new(config).await.play(script).await;
    }
}

#[tokio::test]
async fn a_pod_that_a_network_policy_selects_stays_off_stock_kubelets() {
    let scripts = "
        node stock 9 nodeInfo: {kubeletVersion: v1.34.3}
        policy db
        pod web 1
        = web on stock
        pod db1 1 hostNetwork: true
        = db1 on stock
        pod db2 1
        = db2 waits
        node own 1
        = db2 on own

        node stock 9 nodeInfo: {kubeletVersion: v1.34.3}
        policy db
        setting disable-network-policy=true
        pod db 1
        = db on stock";
    play_each("", scripts).await;
}

#[tokio::test]
async fn only_a_change_that_can_help_requeues_a_pod() {
    // A bare `=` fails if the lines before it have requeued a pod in vain. The five scripts cover
    // resources and node labels, cordons and taints, pod affinity, topology spread, and pods that
    // must not be attempted at all.
    let scripts = "
        node a 2
        pod x 2 nodeName: a
        pod huge 5
        pod p 1
        pod ssd 0 nodeSelector: {disk: ssd}
        = huge waits, p waits, ssd waits
        node a 2 labels: {disk: hdd}
        pod x 2 nodeName: a, labels: {new: label}
        =
        delete x
        = p on a
        node a 2 labels: {disk: ssd}
        = ssd on a
        node a 6
        = huge on a

        node a 1 unschedulable: true, taints: [{key: k, effect: NoSchedule}]
        pod p 1
        = p waits
        node a 1 taints: [{key: k, effect: NoSchedule}]
        = p waits
        node a 2 taints: [{key: other, effect: NoSchedule}]
        =
        node a 2
        = p on a

        node a 1
        pod near 0 affinity: {podAffinity: {REQUIRED: [{DB}]}}
        = near waits
        pod x 0
        = x on a
        pod db 0
        = db on a, near on a
        pod far 0 affinity: {podAntiAffinity: {REQUIRED: [{DB}]}}
        = far waits
        delete x
        =
        delete db
        = far on a

        node a 1
        node b 0
        pod db1 0 nodeName: a
        pod db2 1 topologySpreadConstraints: [{maxSkew: 1, whenUnsatisfiable: DoNotSchedule, DB}]
        = db2 waits
        pod x 0 nodeName: b
        =
        pod db3 0 nodeName: b
        = db2 on a

        node a 1
        pod foreign 1 schedulerName: other
        pod gated 1 schedulingGates: [{name: g}]
        =
        pod gated 1
        = gated on a";
    play_each("", scripts).await;
}

#[tokio::test]
async fn preemption_violates_a_disruption_budget_only_as_a_last_resort() {
    // The `db` pods have the lowest priority, so they are evicted first unless their budget forbids
    // it. In the second script, `p1` uses the one allowed disruption. The budget's status does not
    // show that yet, but `p2` must still evict `x` instead of `db2`.
    let scripts = "
        node a 2
        budget db 0
        pod db 1 nodeName: a
        pod x 1 nodeName: a, priority: 5
        pod p1 1 priority: 9
        pod p2 1 priority: 9
        = p1 evicts x, p2 evicts db

        node a 1
        node b 1
        node c 1
        budget db 1
        pod db1 1 nodeName: a
        pod db2 1 nodeName: b, priority: 1
        pod x 1 nodeName: c, priority: 5
        pod never 1 priority: 9, preemptionPolicy: Never
        pod p1 1 priority: 9
        pod p2 1 priority: 9
        = never waits, p1 evicts db1, p2 evicts x";
    play_each("", scripts).await;
}

#[tokio::test]
async fn affinity_follows_the_labels_of_namespaces() {
    let scripts = "
        node a 1
        pod x 0 nodeName: a, affinity: {podAntiAffinity: {REQUIRED: [{DB, namespaceSelector: {matchLabels: {team: red}}}]}}
        namespace ns red
        pod db 0
        = db waits
        namespace ns blue
        = db on a

        node a 1
        pod db 0 nodeName: a
        pod p 0 affinity: {podAffinity: {REQUIRED: [{DB, namespaceSelector: {matchLabels: {team: red}}}]}}
        = p waits
        namespace ns red
        = p on a
    ";
    play_each("", scripts).await;
}

#[tokio::test]
async fn preemption_sees_affinity_and_spreading() {
    // 1. The pod's own anti-affinity is resolved by evicting only the pod that it selects.
    // 2. A running pod's anti-affinity is resolved by evicting that pod.
    // 3. Evicting `db` would free the CPU, but `p` must run beside `db`, so nothing is evicted.
    // 4. Only `a` has a CPU, and evicting `db1` keeps the skew within its limit there.
    let scripts = "
        node a 1
        pod db 0 nodeName: a
        pod x 0 nodeName: a
        pod p 0 priority: 9, affinity: {podAntiAffinity: {REQUIRED: [{DB}]}}
        = p evicts db

        node a 1
        pod x 0 nodeName: a, affinity: {podAntiAffinity: {REQUIRED: [{DB}]}}
        pod db 0 priority: 9
        = db evicts x

        node a 1
        pod db 1 nodeName: a
        pod p 1 priority: 9, affinity: {podAffinity: {REQUIRED: [{DB}]}}
        = p waits

        node a 1
        node b 0
        pod db1 0 nodeName: a
        pod db2 1 priority: 9, topologySpreadConstraints: [{maxSkew: 1, whenUnsatisfiable: DoNotSchedule, DB}]
        = db2 evicts db1";
    play_each("", scripts).await;
}

#[tokio::test]
async fn a_stored_nomination_reserves_its_node_and_preempts_no_more_pods() {
    // `p` was nominated for `a`, where its victim is still terminating. So `p` must not evict `x`,
    // and `small` must not take the free CPU of `a`. Then the victim exits, `p` is deleted, or `a`
    // is cordoned.
    let start = "
        node a 2
        node b 2
        pod victim 1 nodeName: a, priority: 1, deletionTimestamp: '2026-01-01T00:00:00Z'
        pod x 2 nodeName: b
        pod p 2 priority: 9, nominatedNodeName: a
        pod small 1
        = p waits, small waits";
    for end in [
        "delete victim\n= p on a, small waits",
        "delete p\n= small on a",
        "node a 2 unschedulable: true\n= p evicts x, small waits",
    ] {
        play_each("", &format!("{start}\n{end}")).await;
    }
}

#[tokio::test]
async fn each_profile_has_its_own_settings() {
    let config = "profiles:
- schedulerName: default-scheduler
- schedulerName: pack
  pluginConfig: [{name: NodeResourcesFit, args: {scoringStrategy: {type: MostAllocated}}}]
- schedulerName: shape
  pluginConfig:
  - name: NodeResourcesFit
    args:
      scoringStrategy:
        type: RequestedToCapacityRatio
        requestedToCapacityRatio: {shape: [{utilization: 0, score: 0}, {utilization: 100, score: 10}]}
- schedulerName: pin
  pluginConfig:
  - name: NodeAffinity
    args:
      addedAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms: [{matchExpressions: [{key: host, operator: In, values: [b]}]}]";
    // The default profile prefers the empty node `a`. Each other profile must choose `b`.
    let script = "
        node a 9
        node b 9
        pod x 4 nodeName: b
        pod p1 1
        pod p2 1 schedulerName: pack
        pod p3 1 schedulerName: shape
        pod p4 1 schedulerName: pin
        = p1 on a, p2 on b, p3 on b, p4 on b";
    play_each(config, script).await;
}

#[tokio::test]
async fn a_failed_bind_frees_the_pods_resources() {
    let mut fixture = Fixture::new("").await;
    fixture
        .play("node a 1\npod p2 1\n= p2 on a\npod p1 1\n= p1 waits")
        .await;
    fixture.finish_step(
        "p2",
        Outcome::Bound(Err(caravel_api::ApiError::internal("no"))),
    );
    // The failed bind frees the node's only CPU. `p1` takes it, so the retry of `p2` fails.
    fixture.play("= p1 on a, p2 waits").await;
}

#[tokio::test]
async fn a_slow_extender_delays_only_its_own_pods() {
    let mut fixture = Fixture::new("extenders: [{urlPrefix: 'http://a.invalid', filterVerb: f, managedResources: [{name: a/gpu, ignoredByScheduler: true}]}]").await;
    let gpu = "containers: [{name: c, resources: {requests: {cpu: '1', a/gpu: '1'}}}]";
    // `g2` is not attempted during the call for `g1`. `p` needs no extender, and takes the CPU.
    fixture
        .play(&format!(
            "node a 1\npod g1 1 {gpu}\npod g2 1 {gpu}\npod p 1\n= g1 calls extenders, p on a"
        ))
        .await;
    let extender_result = ExtenderResult {
        scores: [("a".to_owned(), 0)].into(),
        ..ExtenderResult::default()
    };
    // The extender accepts `a`, but the second attempt must notice that `a` has become full.
    fixture.finish_step("g1", Outcome::NodesRanked(Ok(extender_result)));
    fixture
        .play("= g1 waits, g2 waits\ndelete p\n= g1 calls extenders")
        .await;
}

#[tokio::test]
async fn the_explanation_of_a_pending_pod_gives_advice_for_each_node() {
    let mut fixture = Fixture::new("").await;
    let script = "node a 2 taints: [{key: node.kubernetes.io/unreachable, effect: NoSchedule}, {key: node.kubernetes.io/unreachable, effect: NoExecute}]
        node b 2 taints: [{key: k, value: v, effect: NoSchedule}]
        pod x 1500m nodeName: b
        pod p 1 nodeSelector: {host: a}";
    fixture.play(script).await;
    let report = crate::pending::explain(
        &fixture.pod("p").decode(),
        &Config::default(),
        &fixture.store.snapshot(),
    )
    .unwrap();
    let advice: Vec<_> = report
        .nodes
        .iter()
        .flat_map(|node| &node.refusals)
        .flat_map(|refusal| &refusal.advice)
        .collect();
    let expected = [
        "the node is unreachable: repair or replace it (kubectl describe node a)",
        "tolerate k=v:NoSchedule, or: kubectl taint node b k:NoSchedule-",
        "the pod requires host=a: label the node, or change the pod",
        "cpu: 1 requested, 500m of 2 free; request less, or free 500m",
    ];
    assert_eq!(advice, expected);
}

#[tokio::test]
async fn metrics_follow_the_attempts_and_the_queues() {
    let mut fixture = Fixture::new("").await;
    let registry = caravel_exporter::Registry::new();
    registry
        .register(fixture.scheduler.pod_metrics.metrics.families.clone())
        .unwrap();
    let script = "pod a 1
        = a waits
        node n 1
        = a on n
        pod a 1 nodeName: n
        pod big 9
        = big waits
        pod high 1 priority: 9
        = high evicts a
        pod gated 1 schedulingGates: [{name: g}]
        pod new 1";
    fixture.play(script).await;
    fixture.finish_step("high", Outcome::Preempted);
    fixture.scheduler.publish_metrics();
    // Each queue now has one pod: `new` is active, `high` is backing off, `gated` is gated, and
    // `big` is unschedulable. Only `a` was scheduled, at its second attempt. All pods but `gated`
    // started in the active queue. `a`, `big` and `high` each failed once and searched for victims.
    let text = || String::from_utf8(registry.text().unwrap()).unwrap();
    for line in [
        r#"pending_pods{queue="active"} 1"#,
        r#"pending_pods{queue="backoff"} 1"#,
        r#"pending_pods{queue="gated"} 1"#,
        r#"pending_pods{queue="unschedulable"} 1"#,
        r#"queue_incoming_pods_total{event="UnschedulablePodAdd",queue="active"} 4"#,
        r#"queue_incoming_pods_total{event="NodeAdd",queue="backoff"} 1"#,
        r#"schedule_attempts_total{profile="default-scheduler",result="scheduled"} 1"#,
        r#"schedule_attempts_total{profile="default-scheduler",result="unschedulable"} 3"#,
        r#"pod_scheduling_sli_duration_seconds_count{attempts="2"} 1"#,
        "pod_scheduling_attempts_sum 2",
        "preemption_attempts_total 3",
        "preemption_victims_sum 1",
    ] {
        assert!(text().contains(&format!("scheduler_{line}\n")), "{line}");
    }
    assert!(!text().contains(r#"result="error""#));
    drop(fixture);
    assert!(text().contains(r#"scheduler_pending_pods{queue="gated"} 0"#));
}

#[tokio::test]
async fn a_bound_pod_at_generation_1_is_updated_without_reading_its_spec() {
    // A pod at generation 1 has an unchanged spec, so the scheduler need not decode the spec again.
    // The first script lowers the request of `db` at generation 1. The scheduler must not notice,
    // so `web` waits until generation 2. The other two scripts show that a new phase and new labels
    // are still noticed.
    let scripts = "
        node a 2
        pod db 2 generation: 1
        = db on a
        pod db 1 generation: 1, nodeName: a
        pod web 1
        = web waits
        pod db 1 generation: 2, nodeName: a
        = web on a

        node a 2
        pod db 2 generation: 1, nodeName: a
        pod db 2 generation: 1, nodeName: a, phase: Succeeded
        pod web 1
        = web on a

        node a 2
        pod db 1 generation: 1, nodeName: a
        pod web 1 affinity: {podAntiAffinity: {REQUIRED: [{DB}]}}
        = web waits
        pod db 1 generation: 1, nodeName: a, labels: {app: other}
        = web on a";
    play_each("", scripts).await;
}

#[tokio::test]
async fn a_deletion_is_checked_against_only_one_of_each_set_of_equivalent_pending_pods() {
    // `HINT_CHECKS` counts how often the scheduler checks whether a change can help a pending pod.
    // The 22 pending pods form two sets: those that request 1 CPU, and those that request 5.
    use crate::engine::parked::HINT_CHECKS;
    let mut fixture = Fixture::new("").await;
    fixture
        .play("node a 2\npod x 2 nodeName: a\npod p1 1\npod p2 1")
        .await;
    for number in 0..20 {
        fixture
            .play(&format!("pod huge{number} 5 labels: {{id: i{number}}}"))
            .await;
    }
    assert_eq!(fixture.steps().matches("waits").count(), 22);
    HINT_CHECKS.set(0);
    fixture.play("delete x\n= p1 on a, p2 on a").await;
    assert_eq!(HINT_CHECKS.get(), 2);
}
