//! Runs the autoscaler's decision function on each row of `decisions.txt`. A row looks like this:
//!
//! ```text
//! label | target | pods | metrics                 | size | expected texts
//! above | 4 1-9  | RRRR | cpu 40% 500 600 600 700 | 6    | averageUtilization:60
//! ```
//!
//! Here the target, which is the scaled workload, has 4 replicas, and may have 1 to 9. Its four
//! pods are ready, and use 500m to 700m of CPU. The wanted utilization is 40%. The autoscaler must
//! scale to 6, and its status or its Events must contain the text. The header of `decisions.txt`
//! explains all of the notation.
//!
//! Each row runs twice: with Resource and Object metrics, and then with ContainerResource and
//! External metrics (`use_other_sources`).

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::time;
use serde_json::{Value, from_value, json};

use super::*;
use crate::autoscaling::inputs::pods::Sample;
use crate::autoscaling::inputs::selection;
use crate::query::outline::Outline;
use crate::testing::now;

/// The monotonic time of the first evaluation.
const FIRST_EVALUATION: Moment = Duration::from_secs(10_000);
/// Kubernetes' default policies: add 4 pods or 100% in 15 seconds, and remove 100% in 15 seconds.
const DEFAULT_UP_POLICIES: &str = "4/15,100%/15";
const DEFAULT_DOWN_POLICIES: &str = "100%/15";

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

/// `state` is one of these letters:
///
/// ```text
/// R  ready          Y  just started and ready      P  pending   T  terminating
/// U  never ready    y  just started and unready    F  failed
/// ```
fn pod(index: usize, state: char, request: &str) -> Outline<Pod> {
    let has_just_started = matches!(state, 'Y' | 'y');
    let age_seconds: i64 = if has_just_started { 0 } else { 600 };
    let started = time::rfc3339(time::after(now(), -age_seconds));
    let ready = match state {
        'R' | 'Y' => "True",
        _ => "False",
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

/// Parses a metric, written as `NAME TARGET VALUE...`, into a spec and a reading. The name `value`
/// stands for an Object metric with a `Value` target, and `share` for one with an `AverageValue`
/// target.
fn metric(text: &str, use_other_sources: bool) -> (Value, Result<Reading, String>) {
    let words = Vec::from_iter(text.split_whitespace());
    let [name, target, values @ ..] = words.as_slice() else {
        panic!("a metric needs a name and a target: {text}");
    };
    (
        metric_spec(name, target, use_other_sources),
        metric_reading(name, values),
    )
}

/// `target_text` is a percentage, or a value in thousandths.
fn metric_spec(name: &str, target_text: &str, use_other_sources: bool) -> Value {
    let target = match target_text.strip_suffix('%') {
        Some(percent) => json!({"type": "Utilization", "averageUtilization": number(percent)}),
        None if name == "value" => json!({"type": "Value", "value": format!("{target_text}m")}),
        None => json!({"type": "AverageValue", "averageValue": format!("{target_text}m")}),
    };
    let (kind, field) = match name {
        "cpu" | "memory" if use_other_sources => ("ContainerResource", "containerResource"),
        "cpu" | "memory" => ("Resource", "resource"),
        "value" | "share" if use_other_sources => ("External", "external"),
        "value" | "share" => ("Object", "object"),
        "pods" => ("Pods", "pods"),
        unknown_type => (unknown_type, "pods"),
    };
    // This has the fields of all types of sources, so that it can be decoded as any of them.
    let source = json!({"name": name, "container": "c", "metric": {"name": name}, "describedObject": {"kind": "Service", "name": "web"}, "target": target});
    json!({"type": kind, field: source})
}

/// `values` is the word `fails`, the one value of an Object metric, or a value for each pod. A pod
/// has no sample if its value is not a number.
fn metric_reading(name: &str, values: &[&str]) -> Result<Reading, String> {
    let sample = |(index, value): (usize, &&str)| {
        let sample = Sample {
            value: value.parse().ok()?,
            at: now(),
            window: Duration::from_secs(60),
        };
        Some((format!("p{index}"), sample))
    };
    match (name, values) {
        (_, ["fails"]) => Err("no adapter".to_owned()),
        ("value" | "share", [value]) => Ok(Reading::Value(value.parse().unwrap())),
        _ => Ok(Reading::Pods(
            values.iter().enumerate().filter_map(sample).collect(),
        )),
    }
}

/// Parses scaling rules: policies as `VALUE/PERIOD`, a window as `60s`, a tolerance as `~0.1`, and
/// a `selectPolicy`. If `text` has no policy, the policies in `default` are added, as the API
/// server's defaulting would do.
fn rules(text: &str, default: &str) -> Value {
    let has_policy = text.contains('/');
    let added_policies = if has_policy { "" } else { default };
    let mut rules = json!({});
    let mut policies = Vec::new();
    for item in text
        .split_terminator(',')
        .chain(added_policies.split_terminator(','))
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
        let (replicas, age) = event.split_once('@').unwrap();
        let age = Duration::from_secs(age.parse().unwrap());
        (FIRST_EVALUATION.saturating_sub(age), number(replicas))
    })
}

/// The options in a row's target column, each written as `NAME` or `NAME=VALUE`. Reading an option
/// removes it, so that only unknown options remain in the end.
struct RowOptions<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> RowOptions<'a> {
    fn parse(words: &[&'a str]) -> Self {
        let mut options = BTreeMap::new();
        for &word in words {
            let (name, value) = word.split_once('=').unwrap_or((word, ""));
            options.insert(name, value);
        }
        Self(options)
    }

    fn take_value(&mut self, name: &str) -> Option<&'a str> {
        self.0.remove(name)
    }

    fn take_flag(&mut self, name: &str) -> bool {
        self.take_value(name).is_some()
    }
}

/// Builds the HorizontalPodAutoscaler. `bounds` is `MIN-MAX`.
fn autoscaler_json(bounds: &str, specs: &[Value], options: &mut RowOptions<'_>) -> Value {
    let (min, max) = bounds.split_once('-').unwrap();
    let mut hpa =
        json!({"spec": {"minReplicas": number(min), "maxReplicas": number(max), "metrics": specs}});
    let (up, down) = (options.take_value("up"), options.take_value("down"));
    if up.is_some() || down.is_some() {
        hpa["spec"]["behavior"] = json!({
            "scaleUp": rules(up.unwrap_or(""), DEFAULT_UP_POLICIES),
            "scaleDown": rules(down.unwrap_or(""), DEFAULT_DOWN_POLICIES),
        });
    }
    if options.take_flag("asleep") {
        hpa["status"] = json!({"conditions": [{"type": "ScaledToZero", "status": "True"}]});
    }
    hpa
}

/// Builds the autoscaler's memory of earlier recommendations and rescales. With the option `new`,
/// it is the memory of an autoscaler that is evaluated for the first time.
fn initial_memory(spec_replicas: i32, options: &mut RowOptions<'_>) -> Memory {
    let mut memory = Memory::default();
    for (at, replicas) in history(options.take_value("recommended").unwrap_or("")) {
        memory.recommend(at, replicas);
    }
    for (at, by) in history(options.take_value("changed").unwrap_or("")) {
        memory.record_rescale(at, by);
    }
    if options.take_flag("new") {
        return Memory::begin(None, spec_replicas, FIRST_EVALUATION, now());
    }
    memory
}

impl Scenario {
    pub fn parse(target: &str, states: &str, metrics: &str, use_other_sources: bool) -> Self {
        let words = Vec::from_iter(target.split_whitespace());
        let [replicas, bounds, option_words @ ..] = words.as_slice() else {
            panic!("a target needs its replicas and bounds: {target}");
        };
        let spec_replicas = number(replicas);
        let mut options = RowOptions::parse(option_words);
        let (specs, readings): (Vec<_>, _) = metrics
            .split(';')
            .map(|text| metric(text, use_other_sources))
            .unzip();
        let hpa = autoscaler_json(bounds, &specs, &mut options);
        let memory = initial_memory(spec_replicas, &mut options);
        // The option `there` is the number of pods that exist, if that differs from the spec.
        let scale = Scale {
            spec_replicas,
            status_replicas: options.take_value("there").map_or(spec_replicas, number),
            is_autoscaled_to_zero: options.take_flag("annotated"),
            ..Scale::default()
        };
        // The resource requests repeat if there are more pods than requests.
        let requests = options
            .take_value("requests")
            .unwrap_or("1")
            .split(',')
            .cycle();
        let mut pods = Vec::new();
        for (index, (state, request)) in states.chars().zip(requests).enumerate() {
            pods.push(pod(index, state, request));
        }
        let selector = selection::parse(options.take_value("selector").unwrap_or("app"));
        let seen = Observed {
            hpa: Arc::new(from_value(hpa).unwrap()),
            scale: if options.take_flag("unreadable") {
                Err("no scale".to_owned())
            } else {
                Ok(scale)
            },
            // Any valid selector selects all pods.
            pods: selector.map(|_| pods),
            readings,
            // With `routed`, requests to a Service can wake the target from zero replicas.
            waking_services: Vec::from_iter(options.take_flag("routed").then(|| "web".to_owned())),
            is_in_use: false,
            pods_on_unreachable_nodes: 0,
        };
        let is_refused = options.take_flag("refused");
        let RowOptions(unknown) = options;
        assert!(unknown.is_empty(), "unknown options: {unknown:?}");
        Self {
            seen,
            memory,
            is_refused,
        }
    }

    /// Evaluates the autoscaler after `seconds`, and returns the target's size and the decision.
    pub fn evaluate(&mut self, seconds: u64) -> (i32, Decision) {
        let at = FIRST_EVALUATION + Duration::from_secs(seconds);
        let mut decision = decide(&self.seen, &mut self.memory, &Tuning::default(), at, now());
        decision.record_rescale(if self.is_refused {
            Err("denied".to_owned())
        } else {
            Ok(())
        });
        let size = match (&decision.rescale, &self.seen.scale) {
            (Some(rescale), _) if !self.is_refused => rescale.to,
            (_, Ok(scale)) if self.memory.draining.is_none() => scale.spec_replicas,
            // The scale cannot be read, or the target is draining: it will be scaled to zero once
            // its last requests have finished. The table shows both cases as size 0.
            _ => 0,
        };
        (size, decision)
    }
}

/// Runs one row. If the decision is not the expected one, returns a description of it.
fn mismatch(row: &str, use_other_sources: bool) -> Option<String> {
    let columns = Vec::from_iter(row.split('|').map(str::trim));
    let [
        _label,
        target,
        states,
        metrics,
        expected_size,
        expected_texts @ ..,
    ] = columns.as_slice()
    else {
        panic!("a row needs at least five columns: {row}");
    };
    let (size, decision) = Scenario::parse(target, states, metrics, use_other_sources).evaluate(0);
    // `loaded` names the pods that a scale-down should delete last.
    let output = format!(
        "{} {:?} loaded:{:?}",
        json!(decision.status()),
        decision.events,
        decision.loaded
    )
    .replace('"', "");
    let has_expected_texts = expected_texts.iter().all(|text| {
        // `A / B` means `A` in the first run, and `B` with the other sources.
        let (first, other) = text.split_once(" / ").unwrap_or((text, text));
        output.contains(if use_other_sources { other } else { first })
    });
    // Every rescale must have an Event, and only a rescale may have one.
    let has_rescale_event = decision
        .events
        .iter()
        .any(|event| event.reason.ends_with("Rescale"));
    let is_event_right = has_rescale_event == decision.rescale.is_some();
    if size == number(expected_size) && has_expected_texts && is_event_right {
        None
    } else {
        Some(format!("{row}\n  {size} {output}"))
    }
}

#[test]
fn decisions_are_those_of_the_table() {
    let mut mismatches = Vec::new();
    let rows = include_str!("decisions.txt").lines();
    for row in rows.filter(|row| !row.is_empty() && !row.starts_with('#')) {
        for use_other_sources in [false, true] {
            if let Some(description) = mismatch(row, use_other_sources) {
                mismatches.push(description);
                break;
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
