//! Computes the enabled plugins of a scheduler profile from its field `plugins`. The default list
//! is changed first by `multiPoint`, and then by the entry of each extension point.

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

/// Plugin names with their weights.
type List = Vec<(&'static str, i64)>;

pub fn read(sets: &BTreeMap<String, PluginSet>) -> Result<Profile> {
    for (point, set) in sets {
        check(point, set).with_context(|| format!("plugins.{point}"))?;
    }
    let (filters, scores) = (enabled(sets, "filter")?, enabled(sets, "score")?);
    // In this scheduler, a plugin's `preFilter` step is part of its filter, and its `preScore` step
    // is part of its score. So these steps cannot be disabled separately.
    for (point, running) in [("preFilter", &filters), ("preScore", &scores)] {
        // DynamicResources (`devices::PLUGIN`) is exempt, because earlier releases accepted files
        // that disable only its `preFilter` or `preScore` step.
        for (name, _) in running
            .iter()
            .filter(|(name, _)| *name != crate::devices::PLUGIN)
        {
            let is_disabled = sets.get(point).is_some_and(|set| {
                set.disables(name) && !set.enabled.iter().any(|on| on.name == *name)
            });
            ensure!(
                !is_disabled,
                "plugins.{point}: {name} cannot be disabled here alone; disable its filter or score too"
            );
        }
    }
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
        preempts: !enabled(sets, "postFilter")?.is_empty(),
        ..Profile::default()
    };
    // Built-in work cannot be disabled, with two exceptions: preemption, and VolumeBinding if its
    // filter is disabled too.
    for (point, name) in BUILT_IN {
        let optional =
            point == "postFilter" || (name == "VolumeBinding" && !profile.filters_by(name));
        ensure!(
            optional || !enabled(sets, point)?.is_empty(),
            "plugins.{point}: {name} must stay enabled"
        );
    }
    Ok(profile)
}

/// Returns all plugins of an extension point. Each of them is enabled by default.
fn defaults(point: &str) -> Result<List> {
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

fn check(point: &str, set: &PluginSet) -> Result<()> {
    let (at_this_point, at_any_point) = (defaults(point)?, defaults("multiPoint")?);
    let has = |list: &List, name: &str| list.iter().any(|(known, _)| *known == name);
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

fn enabled(sets: &BTreeMap<String, PluginSet>, point: &str) -> Result<List> {
    let all = defaults(point)?;
    let mut list = all.clone();
    for set in [sets.get("multiPoint"), sets.get(point)]
        .into_iter()
        .flatten()
    {
        list.retain(|(name, _)| !set.disables(name));
        for plugin in &set.enabled {
            let Some((name, _)) = all.iter().find(|(name, _)| *name == plugin.name) else {
                continue;
            };
            match list.iter_mut().find(|(present, _)| present == name) {
                Some((_, weight)) => *weight = plugin.weight.max(1),
                None => list.push((name, plugin.weight.max(1))),
            }
        }
    }
    Ok(list)
}

impl PluginSet {
    fn disables(&self, name: &str) -> bool {
        self.disabled
            .iter()
            .any(|off| off.name == "*" || off.name == name)
    }
}
