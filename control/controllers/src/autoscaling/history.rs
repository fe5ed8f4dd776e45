//! A HorizontalPodAutoscaler's recent rescales. They are stored in the autoscaler's annotation
//! `caravel.io/scaling-history`, so that its scaling policies still hold after a change of leader.
//!
//! The value is like `2026-01-01T00:00:00Z=+2,2026-01-01T00:05:00Z=-1`, with the oldest entry
//! first. The annotation is written together with the status, and only for autoscalers that have
//! `spec.behavior`.

use caravel_api::time;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;

const ANNOTATION: &str = "caravel.io/scaling-history";
/// The longest `periodSeconds` that the API accepts.
const LONGEST_SECONDS: i64 = 1800;
/// The maximum number of entries: one change every five seconds for the longest period.
const MAX_ENTRIES: usize = 360;

/// When the target was scaled, and by how many replicas.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History(pub Vec<(Timestamp, i32)>);

impl History {
    /// Parses the annotation. Invalid entries are ignored.
    pub fn of(hpa: &HorizontalPodAutoscaler) -> Self {
        let text = annotation(hpa).unwrap_or_default();
        let entries = text.rsplit(',').take(MAX_ENTRIES).filter_map(|entry| {
            let (at, by) = entry.split_once('=')?;
            Some((at.parse().ok()?, by.parse().ok()?))
        });
        let mut entries: Vec<_> = entries.collect();
        entries.sort_unstable();
        History(entries)
    }

    pub fn add(&mut self, now: Timestamp, by: i32) {
        self.0
            .retain(|(at, _)| time::after(*at, LONGEST_SECONDS) > now);
        // Drop the oldest entries, so that the new one fits.
        let excess = (self.0.len() + 1).saturating_sub(MAX_ENTRIES);
        self.0.drain(..excess);
        self.0.push((now, by));
    }

    /// Writes the annotation, and returns whether its value changed.
    pub fn store(&self, hpa: &mut HorizontalPodAutoscaler) -> bool {
        if hpa.spec.behavior.is_none() || self.0.is_empty() {
            return false;
        }
        let entries = self
            .0
            .iter()
            .map(|(at, by)| format!("{}={by:+}", time::rfc3339(*at)));
        let text = entries.collect::<Vec<_>>().join(",");
        let changed = annotation(hpa) != Some(&text);
        let annotations = hpa.metadata.annotations.get_or_insert_default();
        annotations.insert(ANNOTATION.to_owned(), text);
        changed
    }
}

fn annotation(hpa: &HorizontalPodAutoscaler) -> Option<&str> {
    Some(hpa.metadata.annotations.as_ref()?.get(ANNOTATION)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::now;

    #[test]
    fn the_stored_form_is_stable_and_bounded() {
        let mut hpa = HorizontalPodAutoscaler::default();
        hpa.spec.behavior = Some(Default::default());
        let mut history = History::default();
        history.add(time::after(now(), -1800), 9);
        history.add(time::after(now(), -60), 2);
        history.add(now(), -1);
        assert!(history.store(&mut hpa));
        assert!(!history.store(&mut hpa), "the second write changes nothing");
        assert_eq!(
            annotation(&hpa),
            Some("2026-01-01T00:00:00Z=+2,2026-01-01T00:01:00Z=-1")
        );
        assert_eq!(History::of(&hpa), history);
        // An earlier release stored this autoscaler, and its annotation must still be readable.
        let stored_by_a_release = include_str!("../../../../tests/upgrade/timers/autoscaler.json");
        assert_eq!(
            History::of(&serde_json::from_str(stored_by_a_release).unwrap()),
            history
        );
        (0..1000).for_each(|_| history.add(now(), 1));
        assert_eq!(history.0.len(), MAX_ENTRIES);
    }
}
