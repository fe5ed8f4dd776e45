//! A *splice* encodes an update as a delta: the lengths of the unchanged prefix and suffix, and the
//! new bytes between them.
//!
//! Most updates change little of an object, such as a status or a Lease's time, so their log
//! entries need not carry the unchanged bytes to every replica. A splice is applied only to the
//! exact revision that it was computed from.

use bytes::Bytes;

/// A splice must save at least this many bytes, and at least a quarter of the new version.
const MIN_SAVED: usize = 128;
/// For speed, whole blocks of this many bytes are compared first, and single bytes afterwards.
const BLOCK: usize = 32;

/// The difference between two versions of an object: the new bytes between their common prefix and
/// suffix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Splice {
    /// The length of the common prefix.
    pub prefix_len: u32,
    /// The length of the common suffix.
    pub suffix_len: u32,
    pub middle: Bytes,
}

impl Splice {
    /// Returns the splice that turns `old` into `new`, or `None` if it would save too little.
    #[must_use]
    pub fn between(old: &[u8], new: &Bytes) -> Option<Splice> {
        let prefix_len = common_prefix(old, new);
        let suffix_len = common_suffix(&old[prefix_len..], &new[prefix_len..]);
        if prefix_len + suffix_len < MIN_SAVED.max(new.len() / 4) {
            return None;
        }
        Some(Splice {
            prefix_len: u32::try_from(prefix_len).ok()?,
            suffix_len: u32::try_from(suffix_len).ok()?,
            // A copy, because a slice would keep the whole object in memory.
            middle: Bytes::copy_from_slice(&new[prefix_len..new.len() - suffix_len]),
        })
    }

    /// Applies the splice to `old`. Returns `None` if `old` is shorter than the prefix and the
    /// suffix together.
    #[must_use]
    pub fn onto(&self, old: &[u8]) -> Option<Vec<u8>> {
        let (prefix_len, suffix_len) = (self.prefix_len as usize, self.suffix_len as usize);
        let suffix_start = old.len().checked_sub(suffix_len)?;
        if suffix_start < prefix_len {
            return None;
        }
        let mut new = Vec::with_capacity(prefix_len + self.middle.len() + suffix_len);
        new.extend_from_slice(&old[..prefix_len]);
        new.extend_from_slice(&self.middle);
        new.extend_from_slice(&old[suffix_start..]);
        Some(new)
    }
}

fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let (a_blocks, _) = a.as_chunks::<BLOCK>();
    let (b_blocks, _) = b.as_chunks::<BLOCK>();
    let matched = BLOCK * count_equal(a_blocks.iter(), b_blocks.iter());
    matched + count_equal(a[matched..].iter(), b[matched..].iter())
}

fn common_suffix(a: &[u8], b: &[u8]) -> usize {
    let matched = BLOCK * count_equal(a.rchunks_exact(BLOCK), b.rchunks_exact(BLOCK));
    matched + count_equal(a.iter().rev().skip(matched), b.iter().rev().skip(matched))
}

/// How many leading items are equal.
fn count_equal<I: Iterator<Item: PartialEq>>(a: I, b: I) -> usize {
    a.zip(b).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    fn text(random: &mut StdRng, most: usize) -> Vec<u8> {
        let length = random.random_range(0..most);
        // Use only two letters, so that random texts often share a prefix or a suffix.
        (0..length)
            .map(|_| random.random_range(b'a'..b'c'))
            .collect()
    }

    #[test]
    fn applying_a_splice_gives_the_new_version() {
        let random = &mut StdRng::seed_from_u64(4);
        let mut spliced = 0;
        for round in 0..2_000 {
            // Both versions insert some text of their own at the same position of `common`.
            let common = text(random, 600);
            let position = random.random_range(0..=common.len());
            let version = |random: &mut StdRng| {
                let middle = text(random, 40);
                [&common[..position], &middle[..], &common[position..]].concat()
            };
            let (old, new) = (version(random), Bytes::from(version(random)));
            let Some(splice) = Splice::between(&old, &new) else {
                assert!(common.len() < MIN_SAVED.max(new.len() / 4), "round {round}");
                continue;
            };
            spliced += 1;
            assert_eq!(
                splice.onto(&old).as_deref(),
                Some(&new[..]),
                "round {round}"
            );
            assert!(
                splice.middle.len() + MIN_SAVED <= new.len(),
                "round {round}"
            );
        }
        assert!(spliced > 500, "{spliced}");
    }

    #[test]
    fn unrelated_versions_have_no_splice_and_an_oversized_splice_is_refused() {
        let old = vec![b'x'; 300];
        assert_eq!(Splice::between(&old, &Bytes::from(vec![b'y'; 300])), None);
        assert_eq!(Splice::between(b"", &Bytes::from(vec![b'y'; 300])), None);
        let same = Splice::between(&old, &Bytes::from(old.clone())).unwrap();
        assert_eq!(
            (same.prefix_len, same.suffix_len, same.middle.len()),
            (300, 0, 0)
        );
        // The prefix and the suffix are together one byte longer than `old`.
        let splice = Splice {
            prefix_len: 200,
            suffix_len: 101,
            middle: Bytes::new(),
        };
        assert_eq!(splice.onto(&old), None);
    }
}
