//! `/metrics/probes`: how often each probe succeeded and failed, under the kubelet's name.

use std::fmt::Write;

use caravel_api::ObjectMetaExt;
use caravel_exporter::text::family;
use caravel_node_state::pods::Pods;

pub(crate) fn render(pods: &Pods) -> String {
    let mut out = String::new();
    let help = "Probes of a container, by type and result.";
    family(&mut out, "prober_probe_total", "counter", help);
    for view in pods.list() {
        let (meta, uid) = (&view.pod.metadata, &view.uid);
        let namespace = meta.namespace();
        let pod = meta.name();
        for ((container, kind, succeeded), count) in pods.probes(uid) {
            let result = if succeeded { "successful" } else { "failed" };
            let _ = writeln!(
                out,
                "prober_probe_total{{container=\"{container}\",namespace=\"{namespace}\",pod=\"{pod}\",pod_uid=\"{uid}\",probe_type=\"{kind}\",result=\"{result}\"}} {count}"
            );
        }
    }
    out
}
