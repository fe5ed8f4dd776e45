//! The metrics that API discovery lists. Every client reads that list, so its size is limited, and
//! namespaces share it fairly.
//!
//! A metric that is not listed is still served.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::Catalog;

use super::{Catalogue, Names};

/// The approximate size of a discovery entry, apart from its name.
const ENTRY_BYTES: usize = 150;
const NAMESPACE_BYTES: usize = 384 * 1024;
const MAX_BYTES: usize = 1 << 20;

/// Resource names such as `pods/http_requests`, each with whether it is namespaced.
pub(super) type Listed = Arc<BTreeMap<String, bool>>;

impl Catalogue {
    /// Lists the custom metrics as resource names such as `pods/http_requests`, each with whether
    /// it is namespaced.
    pub fn all_custom(&self, kinds: &Catalog) -> Arc<BTreeMap<String, bool>> {
        let mut listed = self.listed.lock();
        if let Some((_, known)) = listed.as_ref().filter(|(of, _)| of.is(kinds)) {
            return known.clone();
        }
        let rules = self.rules.custom.iter();
        let objects: Vec<_> = rules.map(|rule| rule.objects(kinds)).collect();
        let objects = &objects;
        let of_namespace = self.namespaces.values().map(|names: &Arc<Names>| {
            names.custom.iter().flat_map(move |(metric, sources)| {
                let resource_types = sources.iter().flat_map(|(rule, family)| {
                    family
                        .labels
                        .iter()
                        .filter_map(|label| objects[*rule].get(label))
                });
                let resource_types: BTreeSet<_> = resource_types
                    .map(|resource_type| {
                        (
                            resource_type.group_resource(),
                            resource_type.is_namespaced(),
                        )
                    })
                    .collect();
                resource_types
                    .into_iter()
                    .map(move |(resource, namespaced)| (format!("{resource}/{metric}"), namespaced))
            })
        });
        let all = Arc::new(take_fairly(of_namespace));
        *listed = Some((kinds.clone(), all.clone()));
        all
    }

    pub fn all_external(&self) -> impl Iterator<Item = String> + use<> {
        let namespaces = self.namespaces.values();
        take_fairly(
            namespaces.map(|names| names.external.keys().map(|metric| (metric.clone(), true))),
        )
        .into_keys()
    }
}

/// Repeatedly takes an entry from the namespace that has used the fewest bytes, until a limit is
/// reached. A name that several namespaces have is listed once.
fn take_fairly<I: Iterator<Item = (String, bool)>>(
    namespaces: impl Iterator<Item = I>,
) -> BTreeMap<String, bool> {
    let mut waiting: BTreeMap<(usize, usize), I> = namespaces
        .enumerate()
        .map(|(at, entries)| ((0, at), entries))
        .collect();
    let (mut listed, mut bytes) = (BTreeMap::new(), 0);
    while bytes < MAX_BYTES
        && let Some(((used, at), mut entries)) = waiting.pop_first()
    {
        let Some((name, namespaced)) = entries.next() else {
            continue;
        };
        let size = name.len() + ENTRY_BYTES;
        if listed.insert(name, namespaced).is_none() {
            bytes += size;
        }
        if used + size < NAMESPACE_BYTES {
            waiting.insert((used + size, at), entries);
        }
    }
    listed
}
