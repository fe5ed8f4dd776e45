//! Computes the enabled plugins of a scheduler profile from its field `plugins`. The default list
//! is changed first by `multiPoint`, and then by the entry of each extension point.
//!
//! ```text
//! multiPoint: {disabled: [{name: NodeAffinity}]}        removes its filter and its score
//! score: {enabled: [{name: NodeAffinity, weight: 7}]}   adds its score again, with weight 7
//! ```

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;

use super::check::{check_range, check_unique};
use crate::config::profile::Profile;
use crate::plugins::PLUGINS;

/// Upstream's plugins whose work is built into this scheduler, as (extension point, name).
const BUILT_IN: [(&str, &str); 6] = [
    ("preEnqueue", "SchedulingGates"),
    ("queueSort", "PrioritySort"),
    ("postFilter", "DefaultPreemption"),
    ("reserve", "VolumeBinding"),
    ("preBind", "VolumeBinding"),
    ("bind", "DefaultBinder"),
];
/// Upstream's default plugins that this scheduler lacks. A configuration file may list them as
/// disabled, but not as enabled.
const ABSENT: [&str; 2] = ["ImageLocality", "VolumeZone"];

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PluginSet {
    enabled: Vec<Named>,
    disabled: Vec<Named>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Named {
    name: String,
    #[serde(default)]
    weight: i64,
}

/// Plugin names with their weights. A weight matters only for scores, and is otherwise 1.
type Weighted = Vec<(&'static str, i64)>;

/// Validates `sets`, whose keys are extension points, and builds the profile's filters and scores.
pub fn read(sets: &BTreeMap<String, PluginSet>) -> Result<Profile> {
    for (point, set) in sets {
        check_entry(point, set).with_context(|| format!("plugins.{point}"))?;
    }
    let filters = running_at(sets, "filter")?;
    let scores = running_at(sets, "score")?;
    check_not_disabled_alone(sets, "preFilter", &filters)?;
    check_not_disabled_alone(sets, "preScore", &scores)?;
    let plugin = |name: &str| PLUGINS.iter().find(|plugin| plugin.name == name);
    let profile = Profile {
        filters: filters
            .iter()
            .filter_map(|(name, _)| plugin(name))
            .collect(),
        scores: scores
            .iter()
            .filter_map(|(name, weight)| Some((plugin(name)?, *weight)))
            .collect(),
        preempts: !running_at(sets, "postFilter")?.is_empty(),
        ..Profile::default()
    };
    check_built_in_stay_enabled(sets, &profile)?;
    Ok(profile)
}

/// Checks that `point`, which is `preFilter` or `preScore`, disables none of the `running` filters
/// or scores. In this scheduler, these steps are part of a plugin's filter and score, so they
/// cannot be disabled separately.
fn check_not_disabled_alone(
    sets: &BTreeMap<String, PluginSet>,
    point: &str,
    running: &Weighted,
) -> Result<()> {
    let Some(set) = sets.get(point) else {
        return Ok(());
    };
    for &(name, _) in running {
        // DynamicResources is exempt, because earlier releases accepted files that disable only its
        // `preFilter` or `preScore` step.
        if name == crate::devices::PLUGIN {
            continue;
        }
        let is_disabled = set.disables(name) && !set.enables(name);
        ensure!(
            !is_disabled,
            "plugins.{point}: {name} cannot be disabled here alone; disable its filter or score too"
        );
    }
    Ok(())
}

/// Built-in work cannot be disabled, with two exceptions: preemption, and VolumeBinding if its
/// filter is disabled too.
fn check_built_in_stay_enabled(
    sets: &BTreeMap<String, PluginSet>,
    profile: &Profile,
) -> Result<()> {
    for (point, name) in BUILT_IN {
        let is_optional =
            point == "postFilter" || (name == "VolumeBinding" && !profile.filters_by(name));
        ensure!(
            is_optional || !running_at(sets, point)?.is_empty(),
            "plugins.{point}: {name} must stay enabled"
        );
    }
    Ok(())
}

/// Returns all plugins of an extension point. Each of them is enabled by default.
fn defaults(point: &str) -> Result<Weighted> {
    let profile = Profile::default();
    let filters = profile.filters.iter().map(|plugin| (plugin.name, 1));
    let scores = profile
        .scores
        .iter()
        .map(|(plugin, weight)| (plugin.name, *weight));
    Ok(match point {
        "multiPoint" => filters
            .chain(scores)
            .chain(BUILT_IN.map(|(_, name)| (name, 1)))
            .collect(),
        "preFilter" | "filter" => filters.collect(),
        "preScore" | "score" => scores.collect(),
        "permit" | "postBind" => Vec::new(),
        _ => match BUILT_IN.iter().find(|(at, _)| *at == point) {
            Some((_, name)) => vec![(*name, 1)],
            None => bail!("unknown extension point"),
        },
    })
}

/// Checks the names and weights in the entry of one extension point.
fn check_entry(point: &str, set: &PluginSet) -> Result<()> {
    let (at_this_point, at_any_point) = (defaults(point)?, defaults("multiPoint")?);
    let has = |list: &Weighted, name: &str| list.iter().any(|(known, _)| *known == name);
    for Named { name, weight } in &set.enabled {
        ensure!(
            has(&at_this_point, name),
            "enabled: plugin {name:?} is not supported at this extension point"
        );
        check_range("weight", *weight, 0..=i64::from(i32::MAX))?;
    }
    for Named { name, .. } in &set.disabled {
        ensure!(
            name == "*" || has(&at_any_point, name) || ABSENT.contains(&name.as_str()),
            "disabled: unknown plugin {name:?}"
        );
    }
    check_unique("enabled", set.enabled.iter().map(|plugin| &plugin.name))
}

/// Returns the plugins that run at an extension point. It starts with the defaults, and applies
/// `multiPoint` and then the point's own entry. In each, `disabled` applies before `enabled`.
fn running_at(sets: &BTreeMap<String, PluginSet>, point: &str) -> Result<Weighted> {
    let available = defaults(point)?;
    let mut running = available.clone();
    for key in ["multiPoint", point] {
        let Some(set) = sets.get(key) else {
            continue;
        };
        running.retain(|(name, _)| !set.disables(name));
        for plugin in &set.enabled {
            // `multiPoint` may enable plugins that do not run at this extension point.
            let Some(&(name, _)) = available.iter().find(|(name, _)| *name == plugin.name) else {
                continue;
            };
            // An omitted weight is 0, and stands for 1.
            let new_weight = plugin.weight.max(1);
            match running.iter_mut().find(|(present, _)| *present == name) {
                Some((_, weight)) => *weight = new_weight,
                None => running.push((name, new_weight)),
            }
        }
    }
    Ok(running)
}

impl PluginSet {
    fn enables(&self, name: &str) -> bool {
        self.enabled.iter().any(|on| on.name == name)
    }

    fn disables(&self, name: &str) -> bool {
        self.disabled
            .iter()
            .any(|off| off.name == "*" || off.name == name)
    }
}
