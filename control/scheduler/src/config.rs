//! Reads upstream's `KubeSchedulerConfiguration` file. A field that is not supported is refused
//! with an error that names it. Fields that matter only if the scheduler is a separate process,
//! such as `leaderElection`, are ignored with a notice to the operator.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::cache::pod::{SCHEDULER, scheduler_of};
use crate::config::profile::Profile;
use crate::engine::queue::BackOff;
use crate::extender::Extender;

pub mod args;
mod check;
mod extenders;
mod plugin_args;
mod plugin_sets;
pub mod profile;
use check::{check_range, check_unique};

const VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";
const MAX_FILE_BYTES: u64 = 1 << 20;
/// The longest back-off that may be configured, in seconds.
const MAX_BACK_OFF_SECONDS: i64 = 86_400;

#[derive(Clone, Debug)]
pub struct Config {
    pub profiles: Vec<Arc<Profile>>,
    pub extenders: Vec<Extender>,
    pub back_off: BackOff,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            profiles: vec![Arc::default()],
            extenders: Vec::new(),
            back_off: BackOff::default(),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct File {
    api_version: String,
    kind: String,
    profiles: Vec<ProfileSpec>,
    extenders: Vec<extenders::ExtenderSpec>,
    percentage_of_nodes_to_score: i64,
    pod_initial_backoff_seconds: Option<i64>,
    pod_max_backoff_seconds: Option<i64>,
    client_connection: Option<IgnoredAny>,
    leader_election: Option<IgnoredAny>,
    parallelism: Option<IgnoredAny>,
    enable_profiling: Option<IgnoredAny>,
    enable_contention_profiling: Option<IgnoredAny>,
    delay_cache_until_active: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ProfileSpec {
    scheduler_name: Option<String>,
    percentage_of_nodes_to_score: Option<i64>,
    plugins: BTreeMap<String, plugin_sets::PluginSet>,
    plugin_config: Vec<plugin_args::PluginConfig>,
}

impl Config {
    /// The file's configuration, or the default without a file.
    pub fn load(path: Option<&Path>) -> Result<Config> {
        let Some(path) = path else {
            return Ok(Config::default());
        };
        let read = || {
            let mut bytes = Vec::new();
            let length = std::fs::File::open(path)?
                .take(MAX_FILE_BYTES + 1)
                .read_to_end(&mut bytes)?;
            ensure!(
                length as u64 <= MAX_FILE_BYTES,
                "longer than {MAX_FILE_BYTES} bytes"
            );
            Config::parse(&caravel_yaml::decode(&bytes)?)
        };
        read().with_context(|| format!("scheduler-config {}", path.display()))
    }

    pub fn parse(text: &str) -> Result<Config> {
        let mut file: File = caravel_yaml::from_str(text)?;
        ensure!(
            file.kind == KIND,
            "kind: must be {KIND}, not {:?}",
            file.kind
        );
        ensure!(
            file.api_version == VERSION,
            "apiVersion: must be {VERSION}, not {:?}",
            file.api_version
        );
        for (name, value) in [
            ("clientConnection", file.client_connection),
            ("leaderElection", file.leader_election),
            ("parallelism", file.parallelism),
            ("enableProfiling", file.enable_profiling),
            (
                "enableContentionProfiling",
                file.enable_contention_profiling,
            ),
            ("delayCacheUntilActive", file.delay_cache_until_active),
        ] {
            if value.is_some() {
                let message = format!(
                    "scheduler-config: {name} has no effect, since the scheduler runs inside the leader"
                );
                caravel_exporter::warnings::Warning::notice(message, "remove it").until_restart();
            }
        }
        check_range(
            "percentageOfNodesToScore",
            file.percentage_of_nodes_to_score,
            0..=100,
        )?;
        let initial_seconds = check_range(
            "podInitialBackoffSeconds",
            file.pod_initial_backoff_seconds.unwrap_or(1),
            1..=MAX_BACK_OFF_SECONDS,
        )?;
        let max_seconds = check_range(
            "podMaxBackoffSeconds",
            file.pod_max_backoff_seconds.unwrap_or(10),
            initial_seconds..=MAX_BACK_OFF_SECONDS,
        )?;
        if file.profiles.is_empty() {
            file.profiles.push(ProfileSpec::default());
        }
        if let [only] = file.profiles.as_mut_slice() {
            only.scheduler_name.get_or_insert(SCHEDULER.to_owned());
        }
        let mut profiles = Vec::new();
        for (index, spec) in file.profiles.iter().enumerate() {
            profiles.push(Arc::new(
                spec.read(&file)
                    .with_context(|| format!("profiles[{index}]"))?,
            ));
        }
        check_unique(
            "profiles: schedulerName",
            profiles.iter().map(|profile| &profile.name),
        )?;
        Ok(Config {
            profiles,
            extenders: extenders::read(&file.extenders)?,
            back_off: BackOff {
                first: Duration::from_secs(initial_seconds as u64),
                last: Duration::from_secs(max_seconds as u64),
            },
        })
    }

    /// The profile that the pod's `schedulerName` selects. `None` if the pod belongs to another
    /// scheduler.
    pub fn profile(&self, pod: &Pod) -> Option<&Arc<Profile>> {
        self.profiles
            .iter()
            .find(|profile| profile.name == scheduler_of(pod))
    }

    /// The extenders that are called for this pod.
    pub fn extenders_of<'a>(&'a self, pod: &'a Pod) -> impl Iterator<Item = &'a Extender> {
        self.extenders
            .iter()
            .filter(|extender| extender.manages(pod))
    }
}

impl ProfileSpec {
    fn read(&self, file: &File) -> Result<Profile> {
        let name = self.scheduler_name.clone().filter(|name| !name.is_empty());
        let percentage = self
            .percentage_of_nodes_to_score
            .unwrap_or(file.percentage_of_nodes_to_score);
        let mut args = plugin_args::read(&self.plugin_config)?;
        args.ignored_resources
            .extend(extenders::ignored_resources(&file.extenders));
        Ok(Profile {
            name: name.context("schedulerName: required")?,
            percentage: check_range("percentageOfNodesToScore", percentage, 0..=100)? as usize,
            args: Arc::new(args),
            ..plugin_sets::read(&self.plugins)?
        })
    }
}

#[cfg(test)]
mod tests;
