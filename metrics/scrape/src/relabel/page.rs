//! Applies a ServiceMonitor or PodMonitor to each series of one scrape: adds the monitor's labels,
//! applies its `metricRelabelings` and checks its limits. [`Monitored`] holds those settings.
//!
//! Upstream: mutateSampleLabels and verifyLabelLimits in Prometheus' `scrape/scrape.go`.

use super::{Labels, Relabeler, apply};
use crate::exposition::{self, ExposedLabels};
use crate::wire::Monitored;
use crate::{NAME, Series, names};

/// The relabeling of one scrape's series.
pub struct PageRelabeler<'a> {
    monitored: &'a Monitored,
    /// The pod's namespace, node and name, in the order of [`crate::TARGET_LABELS`].
    pod_identity: &'a [String; 3],
    rules: Vec<Relabeler>,
}

impl<'a> PageRelabeler<'a> {
    /// # Errors
    /// A rule is invalid.
    pub fn new(monitored: &'a Monitored, pod_identity: &'a [String; 3]) -> Result<Self, String> {
        let rules = monitored.relabelings.iter().cloned().map(Relabeler::new);
        Ok(Self {
            monitored,
            pod_identity,
            rules: rules
                .collect::<Result<_, _>>()
                .map_err(|error| error.to_string())?,
        })
    }

    /// Returns the series to keep, or `None` if a rule drops it.
    ///
    /// # Errors
    /// A rule fails, or a limit is exceeded.
    pub fn series(
        &self,
        name: &str,
        exposed: &ExposedLabels<'_>,
    ) -> Result<Option<Series>, String> {
        // The work of the rules is not limited here.
        let mut work_done = 0;
        let labels = apply(
            &self.rules,
            self.pod_identity,
            self.merged(name, exposed),
            &mut work_done,
        );
        let Some(mut labels) = labels.map_err(|why| format!("metricRelabelings: {why}"))? else {
            return Ok(None);
        };
        self.check_limits(name, &labels)?;
        // An endpoint is scraped only once, even if several Services select its pod. So remove the
        // monitor's `service` label here. The leader adds a `service` label for each Service when
        // it evaluates a query.
        labels.retain(|label, value| label != "service" || *value != self.monitored.service);
        let new_name = labels.remove(NAME);
        let new_name =
            new_name.ok_or_else(|| format!("metricRelabelings: {name} has no name left"))?;
        let labels: ExposedLabels<'_> = labels
            .iter()
            .map(|(label, value)| (label.into(), value.into()))
            .collect();
        let allow_colons = true;
        exposition::series(&names::escaped(&new_name, allow_colons), &labels).map(Some)
    }

    /// Combines the series' exposed labels with the monitor's. On a conflict, the exposed label
    /// wins if `honorLabels` is set, and otherwise gets the prefix `exported_`.
    fn merged(&self, name: &str, exposed: &ExposedLabels<'_>) -> Labels {
        let mut labels = self.monitored.labels.clone();
        let mut conflicts = Vec::new();
        for (label, value) in exposed {
            if self.monitored.honor_labels || !labels.contains_key(&**label) {
                labels.insert(label.to_string(), value.to_string());
            } else if !value.is_empty() {
                conflicts.push((label.to_string(), value.to_string()));
            }
        }
        labels.retain(|_, value| !value.is_empty());
        conflicts.sort_by_key(|(label, _)| label.len());
        for (mut label, value) in conflicts {
            while labels.contains_key(&label) {
                label.insert_str(0, "exported_");
            }
            labels.insert(label, value);
        }
        labels.insert(NAME.into(), name.into());
        labels
    }

    fn check_limits(&self, name: &str, labels: &Labels) -> Result<(), String> {
        let limits = self.monitored.limits.unwrap_or_default();
        // Count `namespace` and `pod` but not `node`, since Prometheus gives a target only those
        // two.
        let [namespace, _, pod] = self.pod_identity;
        let all = || {
            let own = labels.iter().map(|(label, value)| (label.as_str(), value));
            own.chain([("namespace", namespace), ("pod", pod)])
        };
        let longest_name = all().map(|(label, _)| label.len()).max();
        let longest_value = all().map(|(_, value)| value.len()).max();
        for (field, limit, found) in [
            ("labelLimit", limits.labels, Some(all().count())),
            ("labelNameLengthLimit", limits.name_length, longest_name),
            ("labelValueLengthLimit", limits.value_length, longest_value),
        ] {
            let found = found.unwrap_or_default() as u64;
            if limit > 0 && found > limit {
                return Err(format!(
                    "{field} exceeded: {name} has {found}, and the limit is {limit}"
                ));
            }
        }
        Ok(())
    }
}
