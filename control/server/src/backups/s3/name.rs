//! Names of backups in a bucket, and which of them retention deletes. Pure.
//!
//! `scheduled-CLUSTER-SERVER-SECONDS-REVISION.snapshot`, or `on-demand-CLUSTER-SECONDS-REVISION.snapshot`.

use super::config::is_safe;
use caravel_store::backup::BackupHead;
use std::fmt;

/// Ordered by age.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// Seconds since 1970.
    pub created: u64,
    pub revision: u64,
    pub cluster: String,
    /// The server whose schedule saved it; `None` for `caravel snapshot save`.
    pub server: Option<String>,
}

impl Name {
    #[must_use]
    pub fn new(head: &BackupHead, server: Option<&str>) -> Self {
        Self {
            created: head.created,
            revision: head.revision,
            cluster: head.cluster.clone(),
            server: server.map(|name| name.replace(|it| !is_safe(it), "_")),
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (rest, revision) = text.strip_suffix(".snapshot")?.rsplit_once('-')?;
        let (rest, created) = rest.rsplit_once('-')?;
        let (cluster, server) = match rest.strip_prefix("on-demand-") {
            Some(cluster) => (cluster, None),
            None => {
                let (cluster, server) = rest.strip_prefix("scheduled-")?.split_once('-')?;
                (cluster, Some(server.to_owned()))
            }
        };
        let name = Self {
            created: created.parse().ok()?,
            revision: revision.parse().ok()?,
            cluster: cluster.to_owned(),
            server,
        };
        (text.chars().all(is_safe) && name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.server {
            Some(server) => write!(f, "scheduled-{}-{server}", self.cluster)?,
            None => write!(f, "on-demand-{}", self.cluster)?,
        }
        write!(f, "-{}-{}.snapshot", self.created, self.revision)
    }
}

/// The names to delete so that `keep` of `newest`'s schedule remain. `newest` always does, even if the clock was set back.
pub(super) fn expired(mut names: Vec<Name>, newest: &Name, keep: usize) -> Vec<Name> {
    if keep == 0 || newest.server.is_none() {
        return Vec::new();
    }
    names.retain(|it| it.cluster == newest.cluster && it.server == newest.server && it != newest);
    names.sort_by_key(|name| (name.revision, name.created));
    names.truncate(names.len().saturating_sub(keep - 1));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_deletes_only_its_own_schedule() {
        let all = "scheduled-c-s-1-10-1 scheduled-c-s-1-9-1 scheduled-c-s-1-30-1 on-demand-c-1-1 scheduled-d-s-1-1-1 scheduled-c-s-1-1 \
                   scheduled-c-s-1-01-1 old/scheduled-c-s-1-1-1 notes";
        let parse = |stem: &str| Name::parse(&format!("{stem}.snapshot"));
        let names: Vec<Name> = all.split(' ').filter_map(parse).collect();
        assert_eq!(names.len(), 6);
        for (newest, keep, expected) in [
            ("scheduled-c-s-1-30-1", 3, &[][..]),
            ("scheduled-c-s-1-30-1", 2, &[9]),
            ("scheduled-c-s-1-30-1", 0, &[]),
            ("scheduled-c-s-1-9-1", 1, &[10, 30]),
            ("on-demand-c-2-2", 1, &[]),
        ] {
            let expired = expired(names.clone(), &parse(newest).unwrap(), keep);
            let created: Vec<u64> = expired.iter().map(|name| name.created).collect();
            assert_eq!(created, expected, "{newest} {keep}");
        }
        let [ahead, behind, newest] =
            ["900-1", "5-2", "6-3"].map(|it| parse(&format!("scheduled-c-s-{it}")).unwrap());
        assert_eq!(expired(vec![behind, ahead.clone()], &newest, 2), [ahead]);
    }
}
