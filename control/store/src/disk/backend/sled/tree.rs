//! A sled tree that can be copied to another database while it is in use.
//!
//! During a copy every write goes to both trees, so they are equal once the older rows have been copied. One thread
//! does both the writing and the copying. A failure of the copy never fails a write: it only aborts the copy.

use std::io;
use std::ops::{Bound, RangeBounds};

use sled::{Batch, Db, IVec, Iter};

use super::{catch_panic, to_io_error};

/// A scan makes one extra read of a row (a key-value pair) per this many bytes of the row's value.
/// See [`scan`] for the reason.
const BYTES_PER_ACCESS: usize = 512;

pub type Row = sled::Result<(IVec, IVec)>;

/// Scans `range`, with extra reads that make sled's cache evict pages in time.
///
/// Each of the cache's 256 shards evicts only at every 64th access, and a plain scan accesses each
/// page only once. It would keep up to 16,384 pages (500 MiB), whatever the cache's capacity.
fn scan<K: AsRef<[u8]>>(
    tree: &sled::Tree,
    range: impl RangeBounds<K>,
) -> impl Iterator<Item = Row> {
    tree.range(range).map(|row| {
        let (key, value) = row?;
        for _ in 0..value.len() / BYTES_PER_ACCESS {
            tree.get(&key)?;
        }
        Ok((key, value))
    })
}

pub struct Tree {
    live: sled::Tree,
    mirror: Option<Mirror>,
}

/// The copy that is being made.
struct Mirror {
    tree: sled::Tree,
    /// The lower bound and the last key of the rows that remain to be copied. It is `None` if no
    /// rows remain.
    rest: Option<(Bound<IVec>, IVec)>,
    error: Option<io::Error>,
}

impl From<sled::Tree> for Tree {
    fn from(live: sled::Tree) -> Self {
        Tree { live, mirror: None }
    }
}

impl Tree {
    pub fn get(&self, key: impl AsRef<[u8]>) -> io::Result<Option<IVec>> {
        self.live.get(key).map_err(to_io_error)
    }

    pub fn last_key(&self) -> io::Result<Option<IVec>> {
        Ok(self.live.last().map_err(to_io_error)?.map(|(key, _)| key))
    }

    pub fn iter(&self) -> Iter {
        self.live.iter()
    }

    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Iter {
        self.live.range(range)
    }

    /// As `range`, for reading many rows.
    pub fn scan<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> impl Iterator<Item = Row> {
        scan(&self.live, range)
    }

    pub fn insert(&mut self, key: impl AsRef<[u8]>, value: impl Into<IVec>) -> io::Result<()> {
        let value = value.into();
        self.write(|tree| tree.insert(key.as_ref(), value.clone()).map(drop))
    }

    pub fn remove(&mut self, key: impl AsRef<[u8]>) -> io::Result<()> {
        self.write(|tree| tree.remove(key.as_ref()).map(drop))
    }

    pub fn apply_batch(&mut self, batch: Batch) -> io::Result<()> {
        if self.mirror.is_none() {
            return self.live.apply_batch(batch).map_err(to_io_error);
        }
        self.write(|tree| tree.apply_batch(batch.clone()))
    }

    fn write(&mut self, change: impl Fn(&sled::Tree) -> sled::Result<()>) -> io::Result<()> {
        change(&self.live).map_err(to_io_error)?;
        if let Some(mirror) = self.mirror.as_mut().filter(|mirror| mirror.error.is_none()) {
            mirror.error = catch_panic(|| change(&mirror.tree).map_err(to_io_error)).err();
        }
        Ok(())
    }

    /// Starts a copy to the tree of the same name in `db`.
    pub fn begin_copy(&mut self, db: &Db) -> io::Result<()> {
        self.mirror = Some(Mirror {
            tree: db.open_tree(self.live.name()).map_err(to_io_error)?,
            rest: self.last_key()?.map(|last| (Bound::Unbounded, last)),
            error: None,
        });
        Ok(())
    }

    /// Copies about `limit` bytes of rows, and returns their size. Returns 0 once the copy is complete.
    pub fn copy_some(&mut self, limit: usize) -> io::Result<usize> {
        let Some(mirror) = &mut self.mirror else {
            return Err(io::Error::other("a tree was created during the copy"));
        };
        if let Some(error) = &mirror.error {
            return Err(io::Error::new(error.kind(), error.to_string()));
        }
        let Some((from, last)) = mirror.rest.take() else {
            return Ok(0);
        };
        let mut copied = 0;
        for row in scan(&self.live, (from, Bound::Unbounded)) {
            let (key, value) = row.map_err(to_io_error)?;
            if key > last {
                break;
            }
            copied += key.len() + value.len();
            mirror.tree.insert(&key, value).map_err(to_io_error)?;
            if copied >= limit {
                mirror.rest = Some((Bound::Excluded(key), last));
                break;
            }
        }
        Ok(copied)
    }

    /// Replaces the live tree with its completed copy.
    pub fn adopt_copy(&mut self) {
        if let Some(mirror) = self.mirror.take() {
            self.live = mirror.tree;
        }
    }

    pub fn discard_copy(&mut self) {
        self.mirror = None;
    }
}
