//! Divides the capacity of a node's offline cache file among namespaces. If the objects do not fit,
//! the largest namespaces are left out. This module does no I/O.
//!
//! A `Snapshot` is the content of the file. It maps each API path to a *section*, which has the
//! JSON of that path's objects by key.
//!
//! A namespace is left out completely. If only some of its objects were cached, a pod could start
//! without its NetworkPolicy, or an Ingress path could be served without its access rules.

use std::collections::{BTreeMap, BTreeSet};

use crate::snapshot::{Snapshot, namespace};

/// The bytes of the braces, colon and comma around a key in the file.
const PUNCTUATION_BYTES: usize = 4;

/// Returns the part of the snapshot that fits into `capacity` bytes, and the namespaces left out.
pub(crate) fn fit(snapshot: &Snapshot, capacity: usize) -> (Snapshot, BTreeSet<&str>) {
    let mut sizes = BTreeMap::<Option<&str>, usize>::new();
    for (path, section) in &snapshot.0 {
        *sizes.entry(owner(path, "")).or_default() += key_size(path);
        for (key, json) in section {
            *sizes.entry(owner(path, key)).or_default() += key_size(key) + json.text().len();
        }
    }
    let mut total: usize = sizes.values().sum();
    let by_size = sizes
        .into_iter()
        .filter_map(|(owner, size)| Some((size, owner?)));
    let mut by_size = BTreeSet::from_iter(by_size);
    let mut left_out = BTreeSet::new();
    while total > capacity
        && let Some((size, largest)) = by_size.pop_last()
    {
        total -= size;
        left_out.insert(largest);
    }
    let is_kept =
        |path: &str, key: &str| owner(path, key).is_none_or(|owner| !left_out.contains(owner));
    let mut kept = snapshot.clone();
    kept.0.retain(|path, section| {
        section.retain(|key, _| is_kept(path, key));
        is_kept(path, "")
    });
    (kept, left_out)
}

/// Returns the namespace that an object is charged to. `path` is the API path that it was read
/// from, and `key` is `NAME`, `NAMESPACE/NAME`, or empty for the path itself.
///
/// Returns `None` for what all pods need: cluster-scoped objects, `kube-system`, and the Service
/// `default/kubernetes`.
fn owner<'a>(path: &'a str, key: &'a str) -> Option<&'a str> {
    let owner = namespace(path).or_else(|| Some(key.split_once('/')?.0))?;
    let is_api_service = (path, key) == ("/api/v1/services", "default/kubernetes");
    (owner != "kube-system" && !is_api_service).then_some(owner)
}

/// Returns a key's size in the file, including JSON escapes. A token's path contains its audience,
/// which can be any text.
fn key_size(key: &str) -> usize {
    serde_json::Value::from(key).to_string().len() + PUNCTUATION_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::Json;
    use crate::source::Source;

    const CAPACITY: usize = 10_000;

    fn sources(namespace: &str) -> [Source; 7] {
        [
            Source::Pods,
            Source::Services,
            Source::EndpointSlices,
            Source::Policies,
            Source::Ingresses,
            Source::IngressCertificates,
            Source::Secret(namespace.into(), "small".into()),
        ]
    }

    fn add(snapshot: &mut Snapshot, path: String, key: &str, bytes: usize) {
        let json = Json::parse(format!("\"{}\"", "x".repeat(bytes))).unwrap();
        snapshot.0.entry(path).or_default().insert(key.into(), json);
    }

    fn snapshot_with(namespaces: &[&str]) -> Snapshot {
        let mut snapshot = Snapshot::default();
        add(&mut snapshot, Source::Nodes.path(), "node", 10);
        add(
            &mut snapshot,
            Source::Services.path(),
            "default/kubernetes",
            10,
        );
        add(
            &mut snapshot,
            Source::Pods.path(),
            "kube-system/large",
            6000,
        );
        for namespace in namespaces {
            for source in sources(namespace) {
                add(
                    &mut snapshot,
                    source.path(),
                    &format!("{namespace}/small"),
                    10,
                );
            }
        }
        snapshot
    }

    #[test]
    fn the_largest_namespace_is_left_out_of_a_full_offline_cache() {
        // `default` grows by one large object of any source, or by a path that is large only
        // because JSON escapes each of its control characters as six bytes.
        let escaped = format!("/api/v1/namespaces/default/token?{}", "\u{1}".repeat(900));
        let large = sources("default").map(|source| (source.path(), 5000));
        for (path, bytes) in large.into_iter().chain([(escaped, 0)]) {
            let mut snapshot = snapshot_with(&["a", "default", "z"]);
            add(&mut snapshot, path, "default/large", bytes);
            assert_eq!(
                fit(&snapshot, CAPACITY),
                (snapshot_with(&["a", "z"]), ["default"].into())
            );
            assert_eq!(fit(&snapshot, 2 * CAPACITY).0, snapshot);
        }
    }

    #[test]
    fn the_kept_objects_fit_into_the_capacity() {
        let snapshot = snapshot_with(&["a", "b", "c", "d", "e"]);
        for capacity in (6500..CAPACITY).step_by(7) {
            let written = serde_json::to_vec(&fit(&snapshot, capacity).0).unwrap();
            assert!(written.len() <= capacity, "{capacity}");
        }
    }
}
