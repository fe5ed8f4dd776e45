//! Names the snapshots (backups) in an S3 bucket, and decides which of them have expired.
//!
//! A name is `scheduled-CLUSTER-SERVER-SECONDS-REVISION.snapshot` or
//! `on-demand-CLUSTER-SECONDS-REVISION.snapshot`. A server tests each scheduled snapshot by a
//! *trial restore* into a scratch directory. If that fails, the snapshot is *unproven*, and its
//! name begins with `unproven-` instead of `scheduled-`.

use super::config::is_safe;
use caravel_store::backup::BackupHead;
use std::fmt;

/// The parts of a snapshot's name. Names sort by age, the oldest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// Seconds since 1970.
    pub created: u64,
    pub revision: u64,
    pub cluster: String,
    /// The server whose schedule saved the snapshot, or `None` for `caravel snapshot save`.
    pub server: Option<String>,
    /// Whether the snapshot's trial restore failed.
    pub is_unproven: bool,
}

impl Name {
    #[must_use]
    pub fn new(head: &BackupHead, server: Option<&str>) -> Self {
        Self {
            created: head.created,
            revision: head.revision,
            cluster: head.cluster.clone(),
            server: server.map(|name| name.replace(|character| !is_safe(character), "_")),
            is_unproven: false,
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (rest, revision) = text.strip_suffix(".snapshot")?.rsplit_once('-')?;
        let (rest, created) = rest.rsplit_once('-')?;
        let (cluster, server) = match rest.strip_prefix("on-demand-") {
            Some(cluster) => (cluster, None),
            None => {
                let rest = rest
                    .strip_prefix("scheduled-")
                    .or(rest.strip_prefix("unproven-"))?;
                let (cluster, server) = rest.split_once('-')?;
                (cluster, Some(server.to_owned()))
            }
        };
        let name = Self {
            created: created.parse().ok()?,
            revision: revision.parse().ok()?,
            cluster: cluster.to_owned(),
            server,
            is_unproven: text.starts_with("unproven-"),
        };
        (text.chars().all(is_safe) && name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.server {
            Some(server) if self.is_unproven => write!(f, "unproven-{}-{server}", self.cluster)?,
            Some(server) => write!(f, "scheduled-{}-{server}", self.cluster)?,
            None => write!(f, "on-demand-{}", self.cluster)?,
        }
        write!(f, "-{}-{}.snapshot", self.created, self.revision)
    }
}

/// Returns the names to delete so that `keep` scheduled snapshots of `newest`'s cluster and server
/// remain. `newest` was just uploaded, and is never deleted, even if the clock was set back.
///
/// Proven and unproven snapshots are counted separately, so an unproven snapshot never displaces a
/// proven one. In these examples, `keep` is 2, and the last snapshot is `newest`:
///
/// ```text
/// revisions in the bucket                         deleted
/// 1 proven, 2 unproven, 3 unproven, 4 unproven    2
/// 1 proven, 2 proven, 3 unproven, 4 proven        1 and 3
/// ```
pub(super) fn expired(mut names: Vec<Name>, newest: &Name, keep: usize) -> Vec<Name> {
    // A retention of 0 keeps everything, and an on-demand snapshot makes nothing expire.
    if keep == 0 || newest.server.is_none() {
        return Vec::new();
    }
    names.retain(|name| {
        name.cluster == newest.cluster && name.server == newest.server && name != newest
    });
    names.sort_by_key(|name| (name.revision, name.created));
    // If `newest` is proven, `same_kind` has the proven snapshots and `other_kind` the unproven
    // ones. Otherwise it is the other way round.
    let (same_kind, other_kind): (Vec<_>, Vec<_>) = names
        .into_iter()
        .partition(|name| name.is_unproven == newest.is_unproven);
    // The highest revision must stay, even with a `keep` of 1. `newest` can have a lower one,
    // because a restarted server that has lost its latest snapshot file uploads an older one.
    let has_higher_revision = same_kind
        .last()
        .is_some_and(|name| name.revision > newest.revision);
    let kept_besides_newest = (keep - 1).max(usize::from(has_higher_revision));
    let excess = same_kind.len().saturating_sub(kept_besides_newest);
    let oldest = same_kind.into_iter().take(excess);
    // If `newest` is proven, all unproven snapshots up to its revision expire too.
    let is_obsolete = |name: &Name| name.is_unproven && name.revision <= newest.revision;
    let obsolete = other_kind.into_iter().filter(is_obsolete);
    oldest.chain(obsolete).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_scheduled_snapshots_of_the_same_cluster_and_server_expire() {
        let all = [
            // These three are of cluster `c` and server `s-1`, and were created at 10, 9 and 30.
            "scheduled-c-s-1-10-1",
            "scheduled-c-s-1-9-1",
            "scheduled-c-s-1-30-1",
            // These are on demand, of another cluster, and of the server `s`.
            "on-demand-c-1-1",
            "scheduled-d-s-1-1-1",
            "scheduled-c-s-1-1",
            // These are not valid names.
            "scheduled-c-s-1-01-1",
            "old/scheduled-c-s-1-1-1",
            "notes",
        ];
        let parse = |stem: &str| Name::parse(&format!("{stem}.snapshot"));
        let names: Vec<Name> = all.into_iter().filter_map(parse).collect();
        assert_eq!(names.len(), 6);
        // `expected` has the creation times of the deleted snapshots.
        for (newest, keep, expected) in [
            ("scheduled-c-s-1-30-1", 3, &[][..]),
            ("scheduled-c-s-1-30-1", 2, &[9]),
            ("scheduled-c-s-1-30-1", 0, &[]),
            // `newest` stays although its time is the earliest.
            ("scheduled-c-s-1-9-1", 1, &[10, 30]),
            ("on-demand-c-2-2", 1, &[]),
        ] {
            let expired = expired(names.clone(), &parse(newest).unwrap(), keep);
            let created: Vec<u64> = expired.iter().map(|name| name.created).collect();
            assert_eq!(created, expected, "{newest} {keep}");
        }
        // The lowest revision is deleted, although a wrong clock gave it the latest time.
        let [ahead, behind, newest] = ["900-1", "5-2", "6-3"]
            .map(|suffix| parse(&format!("scheduled-c-s-{suffix}")).unwrap());
        assert_eq!(expired(vec![behind, ahead.clone()], &newest, 2), [ahead]);
    }

    #[test]
    fn the_newest_proven_snapshot_stays() {
        let recorded = include_str!("../../../../../tests/upgrade/formats/snapshot-names.txt");
        let names = Vec::from_iter(recorded.lines().map(|name| Name::parse(name).unwrap()));
        let unproven = Vec::from_iter(names.iter().map(|name| name.is_unproven));
        assert_eq!(unproven, [false, false, true, true, false]);
        // The bucket has the first `stored` of `names`. `newest` and `deleted` are indexes into
        // `names`, which are in the order of their revisions.
        for (stored, newest, keep, deleted) in [
            // An unproven snapshot displaces only unproven ones.
            (4, 3, 1, &[2][..]),
            (4, 3, 2, &[]),
            // A proven snapshot also makes the older unproven ones expire.
            (5, 4, 2, &[0, 2, 3]),
            // `newest` has the lowest revision. Of the proven 1 and 4, only the higher stays.
            (5, 0, 1, &[1]),
        ] {
            let expected = Vec::from_iter(deleted.iter().map(|at: &usize| names[*at].clone()));
            assert_eq!(
                expired(names[..stored].to_vec(), &names[newest], keep),
                expected
            );
        }
    }
}
