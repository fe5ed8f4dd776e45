//! Selects the images to delete when the image file system fills up. This module does no I/O.
//!
//! It never selects an image that is in use, or one that is *pinned* because it was imported.
//! Follows pkg/kubelet/images/image_gc_manager.go.

use std::collections::{BTreeMap, BTreeSet};

use caravel_images::Image;
use caravel_node_state::machine::Disk;
use jiff::{SignedDuration, Timestamp};

use crate::config::ImageThresholds;

/// An image is kept at least this long after it was first seen.
const MIN_AGE: SignedDuration = SignedDuration::from_secs(120);

/// One image, as image garbage collection sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ImageRecord {
    id: String,
    size: u64,
    pinned: bool,
    in_use: bool,
    /// This is `None` if the image was already present at the daemon's first garbage collection.
    first_seen: Option<Timestamp>,
    last_used: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// The bytes to free in order to reach the low threshold.
    pub wanted: u64,
    /// The IDs of the images to delete, least recently used first.
    pub images: Vec<String>,
    /// The total size of `images`.
    pub eligible: u64,
}

/// Selects the images to delete. Returns `None` while the file system is below the high threshold.
///
/// The thresholds are percentages of used space. For example, with a high threshold of 85 and a low
/// one of 80, a disk of 1000 bytes with 150 bytes free must free 50 bytes.
pub(super) fn plan(
    disk: Disk,
    limits: ImageThresholds,
    mut images: Vec<ImageRecord>,
    now: Timestamp,
) -> Option<Plan> {
    let (total, free) = (i128::from(disk.total), i128::from(disk.free));
    if total <= 0 {
        return None;
    }
    let used_percent = 100 - free * 100 / total;
    if used_percent < i128::from(limits.high) {
        return None;
    }
    let free_at_low_threshold = total * (100 - i128::from(limits.low)) / 100;
    let wanted = u64::try_from(free_at_low_threshold - free).unwrap_or(0);
    images.retain(|image| {
        let old = image
            .first_seen
            .is_none_or(|at| now.duration_since(at) >= MIN_AGE);
        old && !image.pinned && !image.in_use
    });
    // `None` sorts first, so images that were never used are deleted first.
    images.sort_by(|a, b| {
        (a.last_used, a.first_seen, &a.id).cmp(&(b.last_used, b.first_seen, &b.id))
    });
    let mut plan = Plan {
        wanted,
        images: Vec::new(),
        eligible: 0,
    };
    for image in images {
        if plan.eligible >= wanted {
            break;
        }
        plan.eligible = plan.eligible.saturating_add(image.size);
        plan.images.push(image.id);
    }
    Some(plan)
}

/// When each image was first seen and last used, since the daemon started.
#[derive(Default)]
pub(super) struct Records {
    has_observed: bool,
    /// The times of each image, by its ID.
    images: BTreeMap<String, Times>,
}

struct Times {
    first_seen: Option<Timestamp>,
    last_used: Option<Timestamp>,
}

impl Records {
    /// Updates the times of the images in `found`, forgets all others, and returns the records.
    pub fn observe(
        &mut self,
        found: &[Image],
        used: &dyn Fn(&Image) -> bool,
        pinned: &BTreeSet<String>,
        now: Timestamp,
    ) -> Vec<ImageRecord> {
        // An image that is present at the first call has an unknown age, and counts as old.
        let seen_at = self.has_observed.then_some(now);
        self.has_observed = true;
        self.images
            .retain(|id, _| found.iter().any(|image| image.id == *id));
        let to_record = |image: &Image| {
            let in_use = used(image);
            let times = self.images.entry(image.id.clone()).or_insert(Times {
                first_seen: seen_at,
                last_used: None,
            });
            if in_use {
                times.last_used = Some(now);
            }
            ImageRecord {
                id: image.id.clone(),
                size: image.size,
                pinned: pinned.contains(&image.id),
                in_use,
                first_seen: times.first_seen,
                last_used: times.last_used,
            }
        };
        found.iter().map(to_record).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + seconds).unwrap()
    }

    fn record(id: &str, first: Option<i64>, used: Option<i64>) -> ImageRecord {
        ImageRecord {
            id: id.into(),
            size: 10,
            pinned: false,
            in_use: false,
            first_seen: first.map(at),
            last_used: used.map(at),
        }
    }

    fn planned(free: i64, images: Vec<ImageRecord>) -> Option<Vec<String>> {
        let disk = Disk {
            total: 1000,
            free,
            ..Disk::default()
        };
        plan(disk, ImageThresholds::default(), images, at(1000)).map(|plan| plan.images)
    }

    #[test]
    fn thresholds() {
        let images = || {
            (0..9)
                .map(|n| record(&n.to_string(), None, None))
                .collect::<Vec<_>>()
        };
        // The disk has 1000 bytes, and nine images of 10 bytes each. Each row has the free bytes,
        // and the number of images that are deleted.
        for (free, deleted) in [
            (1000, None),
            (160, None),
            (159, Some(5)), // Usage is rounded up to 85 %, as upstream.
            (150, Some(5)),
            (145, Some(6)),
            (0, Some(9)),
        ] {
            assert_eq!(planned(free, images()).map(|i| i.len()), deleted, "{free}");
        }
    }

    #[test]
    fn the_least_recently_used_eligible_images_are_deleted_first() {
        let mut pinned = record("pinned", None, None);
        pinned.pinned = true;
        let mut in_use = record("in use", None, Some(999));
        in_use.in_use = true;
        let images = vec![
            record("used recently", None, Some(900)),
            record("young", Some(900), None),
            record("pulled later", Some(500), None),
            in_use,
            record("old", None, None),
            pinned,
            record("used long ago", Some(100), Some(200)),
        ];
        let everything = ["old", "pulled later", "used long ago", "used recently"];
        assert_eq!(planned(0, images.clone()).unwrap(), everything);
        assert_eq!(
            planned(150, images).unwrap().len(),
            4,
            "50 bytes must be freed, and only 40 are eligible"
        );
    }

    #[test]
    fn an_image_that_was_present_at_the_start_is_old() {
        let image = |id: &str| Image {
            id: id.into(),
            references: vec![],
            size: 1,
            config: Default::default(),
            layers: vec![],
        };
        let mut records = Records::default();
        let no_pins = BTreeSet::new();
        let uses_nothing = |_: &Image| false;
        let uses_a = |image: &Image| image.id == "a";
        let first = records.observe(&[image("a")], &uses_nothing, &no_pins, at(0));
        assert_eq!((first[0].first_seen, first[0].last_used), (None, None));
        let second = records.observe(&[image("a"), image("b")], &uses_a, &no_pins, at(5));
        assert_eq!(
            (second[0].first_seen, second[0].last_used),
            (None, Some(at(5)))
        );
        assert_eq!(
            (second[1].first_seen, second[1].last_used),
            (Some(at(5)), None)
        );
    }
}
