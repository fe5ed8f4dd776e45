//! A profile: the plugins, weights and settings for the pods of one `schedulerName`.

use std::sync::Arc;

use caravel_store::Snapshot;
use k8s_openapi::api::core::v1::Pod;

use crate::cache::peers;
use crate::cache::pod::{PodView, SCHEDULER};
use crate::config::args::{self, Args};
use crate::plugins::{PLUGINS, Plugin};

#[derive(Clone, Debug)]
pub struct Profile {
    pub name: String,
    pub filters: Vec<&'static Plugin>,
    /// The score plugins with their weights.
    pub scores: Vec<(&'static Plugin, i64)>,
    pub preempts: bool,
    /// `percentageOfNodesToScore`: the search stops once this percentage of nodes is feasible.
    /// With 0, the percentage depends on the cluster's size.
    pub percentage: usize,
    pub args: Arc<Args>,
}

impl Default for Profile {
    fn default() -> Profile {
        let weighted = |plugin: &'static Plugin| Some((plugin, plugin.score.as_ref()?.weight));
        Profile {
            name: SCHEDULER.to_owned(),
            filters: PLUGINS
                .iter()
                .filter(|plugin| plugin.filter.is_some())
                .collect(),
            scores: PLUGINS.iter().filter_map(weighted).collect(),
            preempts: true,
            percentage: 0,
            args: args::DEFAULT.clone(),
        }
    }
}

impl Profile {
    pub fn filters_by(&self, plugin: &str) -> bool {
        self.filters.iter().any(|filter| filter.name == plugin)
    }

    /// Builds the scheduler's view of a pod, for an attempt with this profile. The caller adds the
    /// pod's volumes and devices.
    pub fn view(&self, pod: &Pod, objects: &Snapshot) -> PodView {
        let mut view = PodView::read(pod);
        view.args = self.args.clone();
        peers::resolve_selectors(&mut view, pod, objects);
        view
    }
}
