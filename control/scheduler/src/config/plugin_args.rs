//! Reads the `pluginConfig` of a scheduler profile into [`Args`], field by field.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use caravel_pod::placement::NodeRules;
use k8s_openapi::api::core::v1::{
    Affinity, NodeAffinity, NodeSelectorRequirement, PodSpec, TopologySpreadConstraint,
};
use serde::Deserialize;
use serde_json::Value;

use super::check::{check_range, check_unique, deserialize_strictly};
use crate::cache::affinity::SpreadRule;
use crate::config::args::{self, Args, Strategy};
use crate::plugins::PLUGINS;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PluginConfig {
    name: String,
    #[serde(default)]
    args: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct ScoringStrategy {
    r#type: String,
    #[serde(default)]
    resources: Vec<Resource>,
    requested_to_capacity_ratio: Option<Ratio>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Resource {
    name: String,
    #[serde(default)]
    weight: i64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Ratio {
    shape: Vec<Point>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Point {
    utilization: i64,
    score: i64,
}

pub fn read(configs: &[PluginConfig]) -> Result<Args> {
    check_unique("pluginConfig", configs.iter().map(|config| &config.name))?;
    let mut args = Args::clone(&args::DEFAULT);
    for config in configs {
        let name = &config.name;
        let known = name == "DefaultPreemption" || PLUGINS.iter().any(|plugin| plugin.name == name);
        ensure!(known, "pluginConfig: plugin {name:?} is not supported");
        for (field, value) in &config.args {
            set_field(&mut args, config, field, value)
                .with_context(|| format!("pluginConfig of {name}"))?;
        }
    }
    ensure!(
        args.min_candidate_nodes != (0, 0),
        "minCandidateNodesPercentage and minCandidateNodesAbsolute cannot both be 0"
    );
    Ok(args)
}

fn set_field(args: &mut Args, config: &PluginConfig, field: &str, value: &Value) -> Result<()> {
    let number = |range| check_range(field, deserialize_strictly(field, value)?, range);
    match (config.name.as_str(), field) {
        (_, "apiVersion") => ensure!(
            value == "kubescheduler.config.k8s.io/v1",
            "apiVersion: {value} is not supported"
        ),
        (name, "kind") => ensure!(*value == format!("{name}Args"), "kind: must be {name}Args"),
        ("DefaultPreemption", "minCandidateNodesPercentage") => {
            let (percentage, _) = &mut args.min_candidate_nodes;
            *percentage = number(0..=100)? as usize
        }
        ("DefaultPreemption", "minCandidateNodesAbsolute") => {
            let (_, absolute) = &mut args.min_candidate_nodes;
            *absolute = deserialize_strictly(field, value)?
        }
        ("DynamicResources", "bindingTimeout") => {
            let text: String = deserialize_strictly(field, value)?;
            let Ok(time) = caravel_api::duration::parse(&text) else {
                bail!("{field}: must be a duration such as 10m");
            };
            args.binding_timeout =
                Duration::from_secs(check_range(field, time.as_secs(), 1..=86_400)? as u64)
        }
        ("InterPodAffinity", "hardPodAffinityWeight") => {
            args.hard_affinity_weight = number(0..=100)?
        }
        ("InterPodAffinity", "ignorePreferredTermsOfExistingPods") => {
            // A YAML boolean that was parsed as a string, such as `yes`, is accepted too.
            let from_text = value.as_str().and_then(caravel_yaml::boolean);
            args.ignore_existing_preferences = match from_text {
                Some(boolean) => boolean,
                None => deserialize_strictly(field, value)?,
            }
        }
        ("NodeAffinity", "addedAffinity") => {
            args.added_affinity =
                read_node_rules(deserialize_strictly(field, value)?).context("addedAffinity")?
        }
        ("NodeResourcesFit", "ignoredResources") => {
            args.ignored_resources = deserialize_strictly(field, value)?
        }
        ("NodeResourcesFit", "ignoredResourceGroups") => {
            args.ignored_groups = deserialize_strictly(field, value)?
        }
        ("NodeResourcesFit", "scoringStrategy") => {
            set_strategy(args, value).context("scoringStrategy")?
        }
        ("PodTopologySpread", "defaultingType") if value == "List" => {
            // `None` selects the system's defaults. `defaultConstraints` may have set a list.
            if args.default_spread.is_none() {
                args.default_spread = Some(Vec::new());
            }
        }
        ("PodTopologySpread", "defaultingType") => {
            ensure!(value == "System", "defaultingType: must be System or List")
        }
        ("PodTopologySpread", "defaultConstraints") => {
            let rules = read_spread_rules(deserialize_strictly(field, value)?)
                .context("defaultConstraints")?;
            let listed = config
                .args
                .get("defaultingType")
                .is_some_and(|how| how == "List");
            ensure!(
                listed || rules.is_empty(),
                "defaultConstraints: needs defaultingType List"
            );
            args.default_spread = listed.then_some(rules);
        }
        ("VolumeBinding", "bindTimeoutSeconds") => {
            args.volume_timeout = Duration::from_secs(number(1..=86_400)? as u64)
        }
        _ => bail!("{field}: unknown or unsupported field"),
    }
    Ok(())
}

fn set_strategy(args: &mut Args, value: &Value) -> Result<()> {
    let spec = ScoringStrategy::deserialize(value)?;
    if !spec.resources.is_empty() {
        args.scored_resources.clear();
    }
    for Resource { name, weight } in spec.resources {
        // An omitted weight is 0, and counts as 1.
        let weight = check_range("weight", weight, 0..=100)?.max(1);
        args.scored_resources.push((name, weight));
    }
    args.strategy = match (spec.r#type.as_str(), spec.requested_to_capacity_ratio) {
        ("LeastAllocated", None) => Strategy::LeastAllocated,
        ("MostAllocated", None) => Strategy::MostAllocated,
        ("RequestedToCapacityRatio", Some(Ratio { shape })) => {
            let rising = shape.is_sorted_by(|a, b| a.utilization < b.utilization);
            ensure!(
                rising && !shape.is_empty(),
                "shape: needs points of rising utilization"
            );
            // The configuration has scores from 0 to 10, and the scheduler uses 0 to 100.
            let read_point = |point: &Point| {
                Ok((
                    check_range("utilization", point.utilization, 0..=100)?,
                    check_range("score", point.score, 0..=10)? * 10,
                ))
            };
            Strategy::Shape(shape.iter().map(read_point).collect::<Result<_>>()?)
        }
        _ => bail!(
            "type: must be LeastAllocated, MostAllocated or, with requestedToCapacityRatio, RequestedToCapacityRatio"
        ),
    };
    Ok(())
}

fn read_node_rules(added: NodeAffinity) -> Result<NodeRules> {
    let required = &added.required_during_scheduling_ignored_during_execution;
    let preferred = &added.preferred_during_scheduling_ignored_during_execution;
    let mut terms = Vec::new();
    if let Some(selector) = required {
        terms.extend(selector.node_selector_terms.iter());
    }
    for weighted in preferred.iter().flatten() {
        check_range("weight", weighted.weight.into(), 1..=100)?;
        terms.push(&weighted.preference);
    }
    for term in terms {
        let lists = term.match_expressions.iter().chain(&term.match_fields);
        for requirement in lists.flatten() {
            check_requirement(requirement)?;
        }
    }
    // `NodeRules::read` takes a pod spec, so wrap the affinity in one.
    let affinity = Some(Affinity {
        node_affinity: Some(added),
        ..Affinity::default()
    });
    Ok(NodeRules::read(&PodSpec {
        affinity,
        ..PodSpec::default()
    }))
}

fn check_requirement(requirement: &NodeSelectorRequirement) -> Result<()> {
    let values = requirement.values.as_deref().unwrap_or_default();
    let is_valid = match (requirement.operator.as_str(), values) {
        ("In" | "NotIn", [_, ..]) | ("Exists" | "DoesNotExist", []) => true,
        ("Gt" | "Lt", [number]) => number.parse::<i64>().is_ok(),
        _ => false,
    };
    ensure!(
        is_valid,
        "operator {:?} with values {values:?} is not valid",
        requirement.operator
    );
    Ok(())
}

fn read_spread_rules(constraints: Vec<TopologySpreadConstraint>) -> Result<Vec<SpreadRule>> {
    for constraint in &constraints {
        ensure!(constraint.max_skew > 0, "maxSkew: must be at least 1");
        ensure!(!constraint.topology_key.is_empty(), "topologyKey: required");
        ensure!(
            matches!(
                &*constraint.when_unsatisfiable,
                "DoNotSchedule" | "ScheduleAnyway"
            ),
            "whenUnsatisfiable: must be DoNotSchedule or ScheduleAnyway"
        );
        ensure!(
            constraint.label_selector.is_none() && constraint.match_label_keys.is_none(),
            "labelSelector, matchLabelKeys: not allowed; a pod's services and owner select its peers"
        );
        let mut policies = constraint
            .node_affinity_policy
            .iter()
            .chain(&constraint.node_taints_policy);
        ensure!(
            policies.all(|policy| policy == "Honor" || policy == "Ignore"),
            "nodeAffinityPolicy, nodeTaintsPolicy: must be Honor or Ignore"
        );
    }
    let spec = PodSpec {
        topology_spread_constraints: Some(constraints),
        ..PodSpec::default()
    };
    Ok(SpreadRule::read_all(&spec, &BTreeMap::new()))
}
