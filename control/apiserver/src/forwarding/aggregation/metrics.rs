//! The metrics of APIService availability. An APIService's series are removed when it is deleted.

use caravel_api::ObjectMetaExt;
use caravel_exporter::prometheus::IntCounterVec;
use caravel_exporter::text::family;
use caravel_exporter::{Families, MetricsError, Registry};
use caravel_registry::aggregation::available;
use caravel_store::Snapshot;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use std::collections::BTreeSet;
use std::fmt::Write as _;

pub(crate) fn register_outages(registry: &Registry) -> Result<IntCounterVec, MetricsError> {
    let mut families = Families::default();
    let outages = families.counter(
        "aggregator_unavailable_apiservice_total",
        "Times that an available APIService became unavailable.",
        &["name", "reason"],
    );
    registry.register(families)?;
    Ok(outages)
}

/// Renders the gauge of unavailable APIServices in the Prometheus text format.
pub(crate) fn unavailable(snapshot: &Snapshot) -> String {
    const NAME: &str = "aggregator_unavailable_apiservice";
    let mut text = String::new();
    family(
        &mut text,
        NAME,
        "gauge",
        "1 if an APIService is not available.",
    );
    for api in snapshot.all::<APIService>(None).flatten() {
        let value = u8::from(available(&api).is_none_or(|condition| condition.status != "True"));
        let _ = writeln!(text, "{NAME}{{name=\"{}\"}} {value}", api.metadata.name());
    }
    text
}

/// Counts the outages that this server's checks of one APIService find.
pub(super) struct Outages<'a> {
    counter: &'a IntCounterVec,
    name: &'a str,
    was_available: bool,
    /// The reasons that have a series, so that `drop` can remove those series.
    reasons: BTreeSet<&'static str>,
}

impl<'a> Outages<'a> {
    pub(super) fn new(counter: &'a IntCounterVec, api: &'a APIService) -> Self {
        Self {
            counter,
            name: api.metadata.name(),
            was_available: available(api).is_some_and(|condition| condition.status == "True"),
            reasons: BTreeSet::new(),
        }
    }

    /// Records the result of a check: the reason why it failed, or `None` if it passed.
    pub(super) fn checked(&mut self, failure: Option<&'static str>) {
        if let Some(reason) = failure.filter(|_| self.was_available) {
            self.counter.with_label_values(&[self.name, reason]).inc();
            self.reasons.insert(reason);
        }
        self.was_available = failure.is_none();
    }
}

impl Drop for Outages<'_> {
    fn drop(&mut self) {
        for reason in &self.reasons {
            let _ = self.counter.remove_label_values(&[self.name, *reason]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_counts_once_and_is_forgotten_with_its_api_service() {
        let counter = caravel_exporter::Families::default().counter("a", "a", &["name", "reason"]);
        let count = || counter.with_label_values(&["", "Down"]).get();
        let api = APIService::default();
        let mut outages = Outages::new(&counter, &api);
        // The APIService starts as unavailable, so the first failure is not a new outage.
        for (fails, expected) in [
            (true, 0),
            (false, 0),
            (true, 1),
            (true, 1),
            (false, 1),
            (true, 2),
        ] {
            outages.checked(fails.then_some("Down"));
            assert_eq!(count(), expected);
        }
        drop(outages);
        assert_eq!(count(), 0);
    }
}
