//! Records the claims of an Ingress in an annotation that the API server writes (ADR 44).
//!
//! A *claim* is something that only one namespace can own, such as a host, or a path in a rule
//! without a host. A claim's *rank* says when the claim was made, usually as the revision of the
//! write that added it. The lowest rank wins. Adding a host to an old Ingress therefore cannot take
//! that host from a newer Ingress that already has it.
//!
//! An *alias* is a further host from the annotation `server-alias` or `from-to-www-redirect`, and
//! has a rank too.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_n;

use caravel_api::storage::annotation;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress};

use crate::credentials::tls::certificates;
use crate::options::aliases::{self, Alias};
use crate::tenancy::served;

/// The annotation's key. Its value holds the ranks of the sorted claims, run-length encoded as
/// `RANKxCOUNT`. `r812x2,t1767225600x1,newx1` means two claims from revision 812, one claim that
/// ranks by a creation time, and one claim from the latest write.
///
/// The rank of each alias follows as a run with count 0, which releases without aliases ignore.
/// Keeping these ranks in the same annotation prevents forgery, because even those releases
/// overwrite it on each write (ADR 78).
pub const ANNOTATION: &str = "caravel.io/ingress-claims";
/// The rank of a claim from the latest write. It stands for the object's `resourceVersion`, which
/// is not known before the object is stored.
const NEW: &str = "new";

/// Something that only one namespace can own. The order of the variants is part of the stored
/// format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Claim<'a> {
    Host(&'a str),
    /// An exact path in a rule without a host.
    ExactPath(&'a str),
    /// A path prefix in a rule without a host, minus its trailing slash.
    PathPrefix(&'a str),
    DefaultBackend,
    DefaultCertificate,
}

/// When a claim was made. The lowest wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// The Ingress's creation time in Unix seconds. This is the rank of a claim that an earlier
    /// release stored.
    Created(i64),
    Revision(u64),
}

impl Rank {
    pub(crate) const LAST: Self = Self::Revision(u64::MAX);

    pub(crate) fn previous(self) -> Self {
        match self {
            Self::Created(second) => Self::Created(second.saturating_sub(1)),
            Self::Revision(revision) => Self::Revision(revision.saturating_sub(1)),
        }
    }
}

impl<'a> Claim<'a> {
    pub(crate) fn of_path(path: &'a HTTPIngressPath) -> Self {
        let text = path.path.as_deref().unwrap_or("/");
        if path.path_type == "Exact" {
            Self::ExactPath(text)
        } else {
            Self::PathPrefix(text.trim_end_matches('/'))
        }
    }
}

/// The claims of the served rules, in the sorted order in which the annotation lists their ranks.
fn claims(ingress: &Ingress) -> BTreeSet<Claim<'_>> {
    let mut claims = BTreeSet::new();
    // `served::part` returns the spec and those of its rules that the proxy serves.
    let Some((spec, rules)) = served::part(ingress) else {
        return claims;
    };
    // An Ingress without any rules counts as having a rule without a host.
    let mut has_hostless = rules.is_empty();
    for rule in rules {
        match rule.host.as_deref().unwrap_or_default() {
            "" => {
                has_hostless = true;
                let paths = rule.http.iter().flat_map(|http| &http.paths);
                claims.extend(paths.map(Claim::of_path));
            }
            host => {
                claims.insert(Claim::Host(host));
            }
        }
    }
    if has_hostless {
        if spec.default_backend.is_some() {
            claims.insert(Claim::DefaultBackend);
        }
        // Rules without a host also serve the hosts that only `tls` names.
        claims.extend(certificates(spec).keys().map(|host| match *host {
            "" => Claim::DefaultCertificate,
            host => Claim::Host(host),
        }));
    }
    claims
}

pub(crate) fn created(ingress: &Ingress) -> Rank {
    let time = ingress.metadata.creation_timestamp.as_ref();
    Rank::Created(time.map_or(0, |time| time.0.as_second()))
}

/// The rank of each claim. If the annotation is missing, malformed or has the wrong number of
/// ranks, all claims rank by the Ingress's creation time.
pub(crate) fn ranks(ingress: &Ingress) -> BTreeMap<Claim<'_>, Rank> {
    let claims = claims(ingress);
    let recorded = recorded_ranks(ingress, claims.len());
    let ranks = recorded.unwrap_or_else(|| vec![created(ingress); claims.len()]);
    claims.into_iter().zip(ranks).collect()
}

/// The aliases of the served rules. There are none if the API server has disabled the Ingress's
/// extras (its aliases and nginx snippets), because they exceed their budget.
pub(crate) fn served_aliases(ingress: &Ingress) -> BTreeMap<String, Alias> {
    served::part(ingress)
        .filter(|_| !served::extras_are_disabled(ingress))
        .map(|(_, rules)| aliases::of(ingress, rules))
        .unwrap_or_default()
}

/// The rank of each alias. The map is empty if the annotation has the wrong number of alias ranks.
pub(crate) fn alias_ranks(ingress: &Ingress) -> BTreeMap<String, Rank> {
    let aliases = served_aliases(ingress);
    let mut runs = runs(ingress).unwrap_or_default();
    runs.retain(|(_, count)| *count == 0);
    if runs.len() != aliases.len() {
        return BTreeMap::new();
    }
    aliases
        .into_keys()
        .zip(runs.into_iter().map(|(rank, _)| rank))
        .collect()
}

/// Parses the annotation into its runs, each a rank and a count.
fn runs(ingress: &Ingress) -> Option<Vec<(Rank, usize)>> {
    let resource_version = ingress.metadata.resource_version.as_deref();
    let latest_write = resource_version.and_then(|text| text.parse().ok());
    let parse = |run: &str| {
        let (rank, count) = run.split_once('x')?;
        let rank = match rank.split_at_checked(1)? {
            ("r", revision) => Rank::Revision(revision.parse().ok()?),
            ("t", second) => Rank::Created(second.parse().ok()?),
            _ if rank == NEW => latest_write.map_or(Rank::LAST, Rank::Revision),
            _ => return None,
        };
        Some((rank, count.parse().ok()?))
    };
    annotation(&ingress.metadata, ANNOTATION)?
        .split(',')
        .map(parse)
        .collect()
}

/// Expands the annotation's runs into one rank for each claim. Returns `None` unless there are
/// exactly `claim_count` ranks.
fn recorded_ranks(ingress: &Ingress, claim_count: usize) -> Option<Vec<Rank>> {
    let mut ranks = Vec::new();
    for (rank, count) in runs(ingress)? {
        if count > claim_count - ranks.len() {
            return None;
        }
        ranks.extend(repeat_n(rank, count));
    }
    (ranks.len() == claim_count).then_some(ranks)
}

/// Whether the annotation still has the placeholder `new`, or lacks the rank of an alias. The next
/// write of the Ingress then updates the annotation.
pub fn has_new(ingress: &Ingress) -> bool {
    let recorded = annotation(&ingress.metadata, ANNOTATION);
    recorded.is_some_and(|text| text.contains(NEW))
        || alias_ranks(ingress).len() != served_aliases(ingress).len()
}

/// Writes the annotation on `new`, overwriting what the client sent. The claims of `old` keep their
/// ranks. A new claim gets the rank from `inherited` if the namespace has made that claim before,
/// and otherwise the revision of this write:
///
/// ```text
/// revision 5 creates the Ingress with a.test:  newx1
/// revision 9 adds b.test:                      r5x1,newx1
/// any later write:                             r5x1,r9x1
/// ```
pub fn record(
    new: &mut Ingress,
    old: Option<&Ingress>,
    mut inherited: impl FnMut(Claim<'_>) -> Option<Rank>,
) {
    let old_aliases = old.map(alias_ranks).unwrap_or_default();
    let aliases = served_aliases(new);
    let mut old_ranks = old.map(ranks).unwrap_or_default();
    // A host keeps its rank when it changes between an alias and a rule's host.
    old_ranks.extend(
        old_aliases
            .iter()
            .map(|(host, rank)| (Claim::Host(host), *rank)),
    );
    // `None` stands for the revision of this write.
    let mut rank_of = |claim| old_ranks.get(&claim).copied().or_else(|| inherited(claim));
    let ranks = Vec::from_iter(claims(new).into_iter().map(&mut rank_of));
    let alias_runs = Vec::from_iter(aliases.keys().map(|host| (rank_of(Claim::Host(host)), 0)));
    // The annotation is omitted if all ranks are the creation time, which is the default.
    let is_implied = aliases.is_empty() && ranks.iter().all(|rank| *rank == Some(created(new)));
    if is_implied {
        remove_annotation(new);
        return;
    }
    let runs = ranks.chunk_by(PartialEq::eq).map(|run| (run[0], run.len()));
    let runs = runs.chain(alias_runs).map(|(rank, count)| match rank {
        Some(Rank::Revision(revision)) => format!("r{revision}x{count}"),
        Some(Rank::Created(second)) => format!("t{second}x{count}"),
        None => format!("{NEW}x{count}"),
    });
    let text = Vec::from_iter(runs).join(",");
    let annotations = new.metadata.annotations.get_or_insert_default();
    annotations.insert(ANNOTATION.to_owned(), text);
}

/// Removes the annotation, and then the map of annotations if that has left it empty.
fn remove_annotation(ingress: &mut Ingress) {
    let Some(annotations) = &mut ingress.metadata.annotations else {
        return;
    };
    let removed = annotations.remove(ANNOTATION);
    if removed.is_some() && annotations.is_empty() {
        ingress.metadata.annotations = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_have_their_own_ranks_and_do_not_change_those_of_other_claims() {
        let stored = include_str!("../../../../../tests/upgrade/ingress-claims/server-alias.json");
        let mut old: Ingress = serde_json::from_str(stored).unwrap();
        let expected = [
            ("b.test".into(), Rank::Revision(8)),
            ("www.a.test".into(), Rank::Revision(9)),
        ];
        assert_eq!(alias_ranks(&old), expected.into());
        // Columns: the annotation before and after a write. The two aliases rank as new if the
        // annotation has no runs for them.
        for (before, after) in [
            ("r7x1,r8x0,r9x0", "r7x1,r8x0,r9x0"),
            ("r7x1", "r7x1,newx0,newx0"),
        ] {
            old.metadata
                .annotations
                .as_mut()
                .unwrap()
                .insert(ANNOTATION.into(), before.into());
            assert_eq!(has_new(&old), before != after);
            let mut new = old.clone();
            record(&mut new, Some(&old), |_| None);
            assert_eq!(annotation(&new.metadata, ANNOTATION), Some(after));
        }
    }

    #[test]
    fn a_stored_annotation_is_read_and_an_invalid_one_is_ignored() {
        let stored = include_str!("../../../../../tests/upgrade/ingress-claims/ingress.json");
        let mut ingress: Ingress = serde_json::from_str(stored).unwrap();
        assert_eq!(
            Vec::from_iter(ranks(&ingress)),
            [
                (Claim::Host("a.test"), Rank::Created(1_700_000_000)),
                (Claim::Host("tls.test"), Rank::Revision(812)),
                (Claim::ExactPath("/b"), Rank::Revision(812)),
                (Claim::PathPrefix("/a"), Rank::Revision(900)),
                (Claim::DefaultBackend, Rank::Revision(7)),
                (Claim::DefaultCertificate, Rank::Revision(8)),
            ]
        );
        // The Ingress has six claims. Each annotation has another number of ranks, or is malformed.
        for text in ["r1x5", "r1x7", "r1x99999999999999", "éx6", "x6", ""] {
            ingress.metadata.annotations = Some([(ANNOTATION.into(), text.into())].into());
            let is_creation_time = |rank| rank == Rank::Created(1_767_225_600);
            assert!(
                ranks(&ingress).into_values().all(is_creation_time),
                "{text}"
            );
        }
    }
}
