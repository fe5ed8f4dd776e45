//! Runs the autoscaler's decision function on each row of `decisions.txt`. A row looks like this:
//!
//! ```text
//! label | 4 1-9 | RRRR | cpu 40% 500 600 600 700 | 6 | averageUtilization:60
//! ```
//!
//! The columns after the label are: the scale target (`spec.replicas`, the minimum and maximum, and
//! options), one letter for each pod's state, the metrics, the expected number of replicas, and
//! texts that the status or the Events must contain. The header of `decisions.txt` lists the
//! options. Each row runs twice: with Resource and Object metrics, and then with ContainerResource
//! and External metrics (`is_second_run`).

use std::time::Duration;

use caravel_api::time;
use serde_json::{Value, from_value, json};

use super::*;
use crate::autoscaling::inputs::pods::Sample;
use crate::autoscaling::inputs::selection;
use crate::query::outline::Outline;
use crate::testing::now;

/// The monotonic time of the first evaluation.
const AT: Moment = Duration::from_secs(10_000);

/// The inputs of a decision, parsed from a row's target, pods and metrics.
pub(super) struct Scenario {
    seen: Observed,
    /// The earlier recommendations and rescales.
    memory: Memory,
    /// Whether the write of the new scale fails.
    is_refused: bool,
}

fn number(text: &str) -> i32 {
    text.parse().expect(text)
}

/// `state` is `R` (ready), `U` (never ready), `Y` (just started and ready), `y` (just started and
/// unready), `P` (pending), `F` (failed) or `T` (terminating).
fn pod(index: usize, state: char, request: &str) -> Outline<Pod> {
    let started = time::rfc3339(time::after(
        now(),
        if "Yy".contains(state) { 0 } else { -600 },
    ));
    let ready = if "RY".contains(state) {
        "True"
    } else {
        "False"
    };
    let phase = match state {
        'P' => "Pending",
        'F' => "Failed",
        _ => "Running",
    };
    let requests = (request != "none").then(|| json!({"cpu": request, "memory": request}));
    let pod = json!({
        "metadata": {"name": format!("p{index}"), "deletionTimestamp": (state == 'T').then_some(&started)},
        "spec": {"containers": [{"name": "c", "resources": {"requests": requests}}]},
        "status": {"phase": phase, "startTime": started, "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": started}]},
    });
    from_value::<Pod>(pod).unwrap().into()
}

/// Parses a metric (its name, its target and its values in thousandths) into a spec and a reading.
/// The name `value` stands for an Object metric with a `Value` target, and `share` for one with an
/// `AverageValue` target. `is_second_run` selects ContainerResource instead of Resource, and
/// External instead of Object.
fn metric(text: &str, is_second_run: bool) -> (Value, Result<Reading, String>) {
    let words = Vec::from_iter(text.split_whitespace());
    let (name, values) = (words[0], &words[2..]);
    let target = match words[1].strip_suffix('%') {
        Some(percent) => json!({"type": "Utilization", "averageUtilization": number(percent)}),
        None if name == "value" => json!({"type": "Value", "value": format!("{}m", words[1])}),
        None => json!({"type": "AverageValue", "averageValue": format!("{}m", words[1])}),
    };
    let (kind, field) = match (name, is_second_run) {
        ("cpu" | "memory", false) => ("Resource", "resource"),
        ("cpu" | "memory", true) => ("ContainerResource", "containerResource"),
        ("value" | "share", false) => ("Object", "object"),
        ("value" | "share", true) => ("External", "external"),
        ("pods", _) => ("Pods", "pods"),
        _ => (name, "pods"),
    };
    let source = json!({"name": name, "container": "c", "metric": {"name": name}, "describedObject": {"kind": "Service", "name": "web"}, "target": target});
    let sample = |(index, value): (usize, &&str)| {
        let sample = Sample {
            value: value.parse().ok()?,
            at: now(),
            window: Duration::from_secs(60),
        };
        Some((format!("p{index}"), sample))
    };
    let reading = match (name, values) {
        (_, ["fails"]) => Err("no adapter".to_owned()),
        ("value" | "share", [value]) => Ok(Reading::Value(value.parse().unwrap())),
        _ => Ok(Reading::Pods(
            values.iter().enumerate().filter_map(sample).collect(),
        )),
    };
    (json!({"type": kind, field: source}), reading)
}

/// Parses scaling rules: policies as `VALUE/PERIOD`, a window as `60s`, a tolerance as `~0.1`, and
/// a `selectPolicy`. If `text` has no policy, the policies in `default` are added, as the API
/// server's defaulting would do.
fn rules(text: &str, default: &str) -> Value {
    let default = if text.contains('/') { "" } else { default };
    let mut rules = json!({});
    let mut policies = Vec::new();
    for item in text
        .split_terminator(',')
        .chain(default.split_terminator(','))
    {
        if let Some((value, period)) = item.split_once('/') {
            let kind = if value.ends_with('%') {
                "Percent"
            } else {
                "Pods"
            };
            policies.push(json!({"type": kind, "value": number(value.trim_end_matches('%')), "periodSeconds": number(period)}));
        } else if let Some(seconds) = item.strip_suffix('s') {
            rules["stabilizationWindowSeconds"] = number(seconds).into();
        } else if let Some(tolerance) = item.strip_prefix('~') {
            rules["tolerance"] = tolerance.into();
        } else {
            rules["selectPolicy"] = item.into();
        }
    }
    rules["policies"] = policies.into();
    rules
}

/// Parses earlier recommendations or rescales, each written as `REPLICAS@AGE_IN_SECONDS`.
fn history(text: &str) -> impl Iterator<Item = (Moment, i32)> {
    text.split_terminator(',').map(|event| {
        let (value, age) = event.split_once('@').unwrap();
        (
            AT.saturating_sub(Duration::from_secs(age.parse().unwrap())),
            number(value),
        )
    })
}

impl Scenario {
    pub fn parse(target: &str, states: &str, metrics: &str, is_second_run: bool) -> Self {
        let words = Vec::from_iter(target.split_whitespace());
        let spec_replicas = number(words[0]);
        let (min, max) = words[1].split_once('-').unwrap();
        let mut options = std::collections::BTreeMap::from_iter(
            words[2..]
                .iter()
                .map(|word| word.split_once('=').unwrap_or((word, ""))),
        );
        let mut option = |name: &str| options.remove(name);
        let (specs, readings): (Vec<_>, _) = metrics
            .split(';')
            .map(|text| metric(text, is_second_run))
            .unzip();
        let mut hpa = json!({"spec": {"minReplicas": number(min), "maxReplicas": number(max), "metrics": specs}});
        let (up, down) = (option("up"), option("down"));
        if up.or(down).is_some() {
            hpa["spec"]["behavior"] = json!({"scaleUp": rules(up.unwrap_or(""), "4/15,100%/15"), "scaleDown": rules(down.unwrap_or(""), "100%/15")});
        }
        if option("asleep").is_some() {
            hpa["status"] = json!({"conditions": [{"type": "ScaledToZero", "status": "True"}]});
        }
        let mut memory = Memory::default();
        for (at, replicas) in history(option("recommended").unwrap_or("")) {
            memory.recommend(at, replicas);
        }
        for (at, by) in history(option("changed").unwrap_or("")) {
            memory.changed(at, by);
        }
        if option("new").is_some() {
            memory = Memory::begin(None, spec_replicas, AT, now());
        }
        // The option `there` is the target's `status.replicas`.
        let scale = Scale {
            spec_replicas,
            status_replicas: option("there").map_or(spec_replicas, number),
            is_autoscaled_to_zero: option("annotated").is_some(),
            ..Scale::default()
        };
        let requests = option("requests").unwrap_or("1").split(',').cycle();
        let pods = states.chars().zip(requests).enumerate();
        let pods = pods.map(|(index, (state, request))| pod(index, state, request));
        let seen = Observed {
            hpa: Arc::new(from_value(hpa).unwrap()),
            scale: option("unreadable").map_or(Ok(scale), |_| Err("no scale".to_owned())),
            pods: selection::parse(option("selector").unwrap_or("app")).map(|_| pods.collect()),
            readings,
            services: Vec::from_iter(option("routed").map(|_| "web".to_owned())),
            is_in_use: false,
            pods_on_lost_nodes: 0,
        };
        let is_refused = option("refused").is_some();
        assert!(options.is_empty(), "unknown options: {options:?}");
        Self {
            seen,
            memory,
            is_refused,
        }
    }

    /// Evaluates the autoscaler after `seconds`, and returns the target's size and the decision. A
    /// target that is draining (waiting for its last requests before it scales to zero) counts as
    /// zero.
    pub fn evaluate(&mut self, seconds: u64) -> (i32, Decision) {
        let at = AT + Duration::from_secs(seconds);
        let mut decision = decide(&self.seen, &mut self.memory, &Tuning::default(), at, now());
        decision.record_rescale(if self.is_refused {
            Err("denied".to_owned())
        } else {
            Ok(())
        });
        let size = match (&decision.rescale, &self.seen.scale) {
            (Some(rescale), _) if !self.is_refused => rescale.to,
            (_, Ok(scale)) if self.memory.draining.is_none() => scale.spec_replicas,
            _ => 0,
        };
        (size, decision)
    }
}

#[test]
fn decisions_are_those_of_the_table() {
    let mut wrong = Vec::new();
    let rows = include_str!("decisions.txt").lines();
    for row in rows.filter(|row| !row.is_empty() && !row.starts_with('#')) {
        let columns = Vec::from_iter(row.split('|').map(str::trim));
        for is_second_run in [false, true] {
            let (size, decision) =
                Scenario::parse(columns[1], columns[2], columns[3], is_second_run).evaluate(0);
            let shown = format!(
                "{} {:?} loaded:{:?}",
                json!(decision.status()),
                decision.notes,
                decision.loaded
            )
            .replace('"', "");
            // An expected text `A / B` means `A` in the first run and `B` in the second.
            let is_shown = |text: &&str| {
                let (first, second) = text.split_once(" / ").unwrap_or((text, text));
                shown.contains(if is_second_run { second } else { first })
            };
            let has_event = decision
                .notes
                .iter()
                .any(|note| note.reason.ends_with("Rescale"));
            if size != number(columns[4])
                || !columns[5..].iter().all(is_shown)
                || has_event != decision.rescale.is_some()
            {
                wrong.push(format!("{row}\n  {size} {shown}"));
                break;
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
