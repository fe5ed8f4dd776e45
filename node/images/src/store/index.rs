//! The image store's `index.json`, which maps image references to manifests, and records which pods
//! may use each private image. See docs/adr/031-*.
//!
//! An image is *private* if it was pulled with a pod's credentials. A *proof* is a string that
//! identifies a credential, such as `secret:<uid>`. A pull records the proofs of its credentials,
//! and another pod may use the image only if that pod has one of those proofs. An image that is not
//! private is *open* to all pods. A *shared* image may also be sent to any other node.
//!
//! This follows the kubelet's pull records (pkg/kubelet/images/pullmanager), with its default
//! policy `NeverVerifyPreloadedImages`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The most proofs that are kept for an image. The oldest proofs are dropped, and pods with those
/// credentials must then contact the registry again.
const MAX_PROOFS: usize = 200;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Index {
    /// Manifest digests by normalized reference.
    pub references: BTreeMap<String, String>,
    /// The proofs of the credentials that pulled each private image, by `REPOSITORY@MANIFEST`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    private: BTreeMap<String, Vec<String>>,
    /// The shared images, as `REPOSITORY@MANIFEST`. See docs/adr/065-*.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    shared: BTreeSet<String>,
    /// The tags whose digest this node learned from another node, and not from a registry. These
    /// tags are not offered to further nodes, so that a wrong digest does not spread.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub peer_tags: BTreeSet<String>,
    /// The manifests that `caravel image import` added, by reference. They may be in no registry, so
    /// garbage collection keeps each until its reference is removed or names another image.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pinned: BTreeMap<String, String>,
}

impl Index {
    /// Points `references` at `manifest`. If `proofs` is empty, the image becomes open to every
    /// pod. If it is not empty, all `references` must belong to one repository. An image that is
    /// already open stays open.
    pub fn add(&mut self, manifest: &str, references: &[String], proofs: &[String]) {
        for reference in references {
            let key = key(reference, manifest);
            // An image is open if the index already has it in this repository, without proofs.
            let is_open = !self.private.contains_key(&key) && self.is_referenced(&key, manifest);
            if proofs.is_empty() {
                self.private.remove(&key);
            } else if !is_open {
                let known = self.private.entry(key).or_default();
                for proof in proofs {
                    if !known.contains(proof) {
                        known.push(proof.clone());
                    }
                }
                let excess = known.len().saturating_sub(MAX_PROOFS);
                known.drain(..excess);
            }
            self.peer_tags.remove(reference);
            self.references
                .insert(reference.clone(), manifest.to_owned());
        }
    }

    /// Pins the image under its tags. An image without a tag is pinned under its digests. A new build
    /// under the same tag therefore releases the old one.
    pub fn pin(&mut self, manifest: &str, references: &[String]) {
        let has_tag = references.iter().any(|name| !name.contains('@'));
        let names = references
            .iter()
            .filter(|name| !has_tag || !name.contains('@'));
        (self.pinned).extend(names.map(|name| (name.clone(), manifest.to_owned())));
    }

    /// The pinned references.
    pub fn pinned(&self) -> impl Iterator<Item = &String> {
        let is_current = |name: &&String| self.references.get(*name) == self.pinned.get(*name);
        self.pinned.keys().filter(is_current)
    }

    /// Marks the image as shared in the repository of each of `references`, except in repositories
    /// where the image is private or has no reference.
    pub fn share(&mut self, manifest: &str, references: &[String]) {
        let keys = references.iter().map(|name| key(name, manifest));
        self.shared
            .extend(keys.filter(|key| !self.private.contains_key(key)));
        self.drop_unreferenced_shared();
    }

    pub fn is_shared(&self, reference: &str, manifest: &str) -> bool {
        let key = key(reference, manifest);
        self.shared.contains(&key) && !self.private.contains_key(&key)
    }

    fn drop_unreferenced_shared(&mut self) {
        let referenced = self
            .references
            .iter()
            .map(|(name, manifest)| key(name, manifest));
        self.shared = referenced.filter(|key| self.shared.contains(key)).collect();
    }

    /// Whether a pod with these proofs may use the image.
    pub fn allows(&self, reference: &str, manifest: &str, proofs: &[String]) -> bool {
        let known = self.private.get(&key(reference, manifest));
        known.is_none_or(|known| proofs.iter().any(|proof| known.contains(proof)))
    }

    /// Removes a reference, and returns whether it existed. Removing an image's last tag also
    /// removes its digest references.
    pub fn remove(&mut self, reference: &str) -> bool {
        let Some(manifest) = self.references.remove(reference) else {
            return false;
        };
        self.peer_tags.remove(reference);
        // A reference without `@` is a tag. If the image has no tag left, forget the image.
        if !self
            .references
            .iter()
            .any(|(name, other)| *other == manifest && !name.contains('@'))
        {
            self.references.retain(|_, other| *other != manifest);
            self.private.retain(|key, _| !key.ends_with(&manifest));
        }
        self.drop_unreferenced_shared();
        (self.pinned).retain(|name, _| self.references.contains_key(name));
        true
    }

    /// The manifests of `reference`'s repository that any pod may use.
    pub fn open_manifests<'a>(&'a self, reference: &'a str) -> impl Iterator<Item = &'a str> {
        self.references.iter().filter_map(move |(name, manifest)| {
            let image_key = key(reference, manifest);
            (key(name, manifest) == image_key && !self.private.contains_key(&image_key))
                .then_some(manifest.as_str())
        })
    }

    /// Whether any reference names the image `image_key`, which is `REPOSITORY@MANIFEST`.
    fn is_referenced(&self, image_key: &str, manifest: &str) -> bool {
        self.references
            .iter()
            .any(|(name, other)| other == manifest && key(name, manifest) == image_key)
    }
}

pub(crate) fn repository(reference: &str) -> &str {
    let name = reference.split('@').next().unwrap_or_default();
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    }
}

/// Returns `REPOSITORY@MANIFEST`, the key of `private` and `shared`.
fn key(reference: &str, manifest: &str) -> String {
    format!("{}@{manifest}", repository(reference))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::formats::reference::Reference;
    use crate::pull::credentials::keyring::{Keyring, Owner};

    fn strings(text: &str) -> Vec<String> {
        text.split_whitespace().map(String::from).collect()
    }

    #[test]
    fn a_private_image_needs_a_proof_that_a_pull_recorded() {
        // `r:1/a:1` is the tag `1` of the repository `a` in the registry `r:1`. Each case has the
        // references and proofs of each pull or import, the proofs of a pod that uses `r:1/a:1`,
        // and whether that pod is allowed.
        for (added, proofs, expected) in [
            (&[("r:1/a:1 r:1/a@d", "ann")][..], "", false),
            (&[("r:1/a:1", "ann")], "bob", false),
            (&[("r:1/a:1", "ann")], "bob ann", true),
            // Proofs count for all tags of the image in one repository, but not in another.
            (&[("r:1/a:1", "ann"), ("r:1/a:2", "bob")], "bob", true),
            (&[("r:1/a:1", "ann"), ("r:1/b:1", "bob")], "bob", false),
            (&[("r:1/a:1", "ann"), ("r:1/b:1", "")], "", false),
            // A pull without credentials opens the image, whether it comes last or first.
            (&[("r:1/a:1", "ann"), ("r:1/a:2", "")], "", true),
            (&[("r:1/a:1", ""), ("r:1/a:1", "ann")], "", true),
        ] {
            let mut index = Index::default();
            for (references, proofs) in added {
                index.add("m", &strings(references), &strings(proofs));
            }
            assert_eq!(
                index.allows("r:1/a:1", "m", &strings(proofs)),
                expected,
                "{added:?} {proofs}"
            );
        }
    }

    #[test]
    fn an_index_of_an_earlier_release_is_read() {
        let index: Index =
            serde_json::from_str(include_str!("../../../../tests/upgrade/images/index.json"))
                .unwrap();
        let allows = |reference: &str, proofs: &[String]| {
            index.allows(reference, &index.references[reference], proofs)
        };
        // The image was pulled with this login. The same login in another Secret must be allowed.
        let mut keyring = Keyring::default();
        keyring
            .add_dockercfg(
                br#"{"a.test": {"auth": "dTpw"}}"#,
                &Owner::Secret("other".into()),
            )
            .unwrap();
        let same_login = keyring.lookup(&Reference::parse("a.test/private").unwrap())[0].proofs();
        assert!(allows("a.test/open:1", &[]) && allows("a.test/private:1", &same_login));
        assert!(!allows("a.test/private:1", &[]));
    }

    #[test]
    fn proofs_are_bounded_and_removed_with_their_image() {
        let mut index = Index::default();
        // One proof too many is added, so the oldest, `0`, is dropped.
        for number in 0..=MAX_PROOFS {
            index.add("m", &strings("r/a:1 r/a@d"), &[number.to_string()]);
        }
        assert!(
            !index.allows("r/a@d", "m", &strings("0")) && index.allows("r/a@d", "m", &strings("1"))
        );
        assert!(index.remove("r/a:1"));
        assert_eq!(index, Index::default());
    }
}
