//! How much runs here, for `/metrics`, under the kubelet's names (`pkg/kubelet/metrics`). Counted when somebody asks.

use caravel_exporter::Registry;
use caravel_exporter::prometheus::core::{Collector, Desc};
use caravel_exporter::prometheus::proto::MetricFamily;
use caravel_exporter::prometheus::{IntGauge, IntGaugeVec, Opts};

use crate::Pods;

pub(crate) struct Running(pub Pods);

/// `kubelet_node_name` and `kubernetes_build_info`, which common dashboards and alerts join on.
pub(crate) fn register_identity(registry: &Registry, node: &str) -> anyhow::Result<()> {
    let name =
        Opts::new("kubelet_node_name", "The node's name. Always 1.").const_label("node", node);
    let build = Opts::new("kubernetes_build_info", "The Kubernetes version. Always 1.");
    let labels = caravel_api::release::BUILD_LABELS.into_iter();
    let build = labels.fold(build, |build, (name, value)| build.const_label(name, value));
    for options in [name, build] {
        let gauge = IntGauge::with_opts(options)?;
        gauge.set(1);
        registry.register(gauge)?;
    }
    Ok(())
}

impl Collector for Running {
    fn desc(&self) -> Vec<&Desc> {
        // Everything is described with what is collected.
        Vec::new()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let views = self.0.list();
        let running = |view: &&std::sync::Arc<crate::PodView>| {
            view.containers.values().filter(|one| one.running).count()
        };
        let all: usize = views.iter().map(|view| running(&view)).sum();
        let pods = views.iter().filter(|view| running(view) > 0).count();
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let mut families = Vec::new();
        let name = "kubelet_running_pods";
        if let Ok(gauge) = IntGauge::new(name, "Number of pods that have a running pod sandbox") {
            gauge.set(count(pods));
            families.extend(gauge.collect());
        }
        let containers = Opts::new(
            "kubelet_running_containers",
            "Number of containers currently running",
        );
        if let Ok(gauge) = IntGaugeVec::new(containers, &["container_state"]) {
            gauge.with_label_values(&["running"]).set(count(all));
            families.extend(gauge.collect());
        }
        families
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ContainerView, PodView};

    #[test]
    fn pods_and_containers() {
        let pods = Pods::default();
        for (uid, containers) in [("a", vec![true, true, false]), ("b", vec![false])] {
            let view = |(index, running): (usize, bool)| {
                let container = ContainerView {
                    running,
                    ..ContainerView::default()
                };
                (index.to_string(), container)
            };
            pods.put(PodView {
                uid: uid.into(),
                containers: containers.into_iter().enumerate().map(view).collect(),
                ..PodView::default()
            });
        }
        let registry = Registry::new();
        register_identity(&registry, "n1").unwrap();
        registry.register(Running(pods)).unwrap();
        let text = String::from_utf8(registry.text().unwrap()).unwrap();
        for line in [
            "kubelet_running_pods 1\n",
            "kubelet_node_name{node=\"n1\"} 1\n",
            "kubernetes_build_info{git_version=\"v1.37.0+caravel-",
            "kubelet_running_containers{container_state=\"running\"} 2\n",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }
}
