//! Which pod has which address of this node's range.
//!
//! One file per pod under the state directory (`<uid>` holds the address) is the whole truth, so a
//! restarted daemon knows every address in use. Addresses are handed out in turn, so that one just
//! freed is not given to a stranger at once. The network, the gateway (first) and the broadcast
//! address are never given out. The address of a second IP family has the same offset in its range, and is not stored.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use caravel_net::{Cidrs, nth, number};
use ipnet::IpNet;

/// Why an address could not be had or remembered.
#[derive(Debug, thiserror::Error)]
pub enum IpamError {
    /// Every address of the range is in use.
    #[error("no free address left in {0}: delete pods or give the node a larger range")]
    Exhausted(IpNet),
    /// The state directory could not be read or written.
    #[error("address book {path}: {source}")]
    Io {
        /// The file or directory concerned.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
}

/// The address book of one node.
#[derive(Debug)]
pub struct Ipam {
    ranges: Cidrs,
    dir: PathBuf,
    taken: BTreeMap<String, IpAddr>,
    last: IpAddr,
    /// Held for a moment by the probe of the network, and not stored.
    reserved: Vec<IpAddr>,
}

impl Ipam {
    /// Opens the book in `dir`, forgetting entries that lie outside the primary range.
    pub fn open(dir: &Path, ranges: Cidrs) -> Result<Self, IpamError> {
        let range = ranges.primary();
        let io = |source| IpamError::Io {
            path: dir.to_owned(),
            source,
        };
        std::fs::create_dir_all(dir).map_err(io)?;
        let mut taken = BTreeMap::new();
        for entry in std::fs::read_dir(dir).map_err(io)? {
            let entry = entry.map_err(io)?;
            let Ok(text) = std::fs::read_to_string(entry.path()) else {
                continue;
            };
            if let (Ok(ip), Some(uid)) = (text.trim().parse::<IpAddr>(), entry.file_name().to_str())
                && range.contains(&ip)
            {
                taken.insert(uid.to_owned(), ip);
            }
        }
        let last = taken
            .values()
            .max()
            .copied()
            .unwrap_or_else(|| gateway(range));
        Ok(Self {
            ranges,
            dir: dir.to_owned(),
            taken,
            last,
            reserved: Vec::new(),
        })
    }

    /// The address of this pod: the one it has, or the next free one.
    pub fn allocate(&mut self, uid: &str) -> Result<IpAddr, IpamError> {
        if let Some(ip) = self.taken.get(uid) {
            return Ok(*ip);
        }
        let ip = in_turn(self.ranges, self.last)
            .find(|ip| !self.is_used(*ip))
            .ok_or(IpamError::Exhausted(self.ranges.primary()))?;
        let path = self.dir.join(uid);
        std::fs::write(&path, ip.to_string()).map_err(|source| IpamError::Io { path, source })?;
        self.taken.insert(uid.to_owned(), ip);
        self.last = ip;
        Ok(ip)
    }

    fn is_used(&self, ip: IpAddr) -> bool {
        self.reserved.contains(&ip) || self.taken.values().any(|taken| *taken == ip)
    }

    /// Sets aside the two highest free addresses, if that leaves one for a pod. Replaces an earlier reservation.
    pub(crate) fn reserve(&mut self) -> Option<[IpAddr; 2]> {
        self.unreserve();
        let first = gateway(self.ranges.primary());
        let mut free = in_turn(self.ranges, first)
            .rev()
            .filter(|ip| !self.is_used(*ip));
        let pair = [free.next()?, free.next()?];
        free.next()?;
        drop(free);
        self.reserved = pair.into();
        Some(pair)
    }

    pub(crate) fn unreserve(&mut self) {
        self.reserved.clear();
    }

    /// Gives the pod's address back. Unknown pods are no error.
    pub fn release(&mut self, uid: &str) -> Result<(), IpamError> {
        remove_stored(&self.dir, uid)?;
        self.taken.remove(uid);
        Ok(())
    }

    /// Every pod with an address, for finding leftovers.
    pub fn pods(&self) -> impl Iterator<Item = (&str, IpAddr)> {
        self.taken.iter().map(|(uid, ip)| (uid.as_str(), *ip))
    }

    /// The address of this pod, if it has one.
    pub fn get(&self, uid: &str) -> Option<IpAddr> {
        self.taken.get(uid).copied()
    }
}

/// The pods that have an entry in the book in `dir`, of whatever range.
pub fn holders(dir: &Path) -> std::collections::BTreeSet<String> {
    let holder = |entry: std::fs::DirEntry| {
        let text = std::fs::read_to_string(entry.path()).ok()?;
        text.trim().parse::<IpAddr>().ok()?;
        entry.file_name().into_string().ok()
    };
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(holder).collect()
}

/// Deletes the pod's record in `dir`, if there is one.
pub fn remove_stored(dir: &Path, uid: &str) -> Result<(), IpamError> {
    let path = dir.join(uid);
    match std::fs::remove_file(&path) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            Err(IpamError::Io { path, source })
        }
        _ => Ok(()),
    }
}

/// The pod's address in the book in `dir`.
pub fn stored(dir: &Path, uid: &str) -> Option<IpAddr> {
    let text = std::fs::read_to_string(dir.join(uid)).ok()?;
    text.trim().parse().ok()
}

/// The bridge's own address: the first of the range.
pub fn gateway(range: IpNet) -> IpAddr {
    nth(range, 1)
}

/// The address in the secondary range that goes with `ip` of the primary one.
pub fn second_ip(ranges: Cidrs, ip: IpAddr) -> Option<IpAddr> {
    let (primary, secondary) = (ranges.primary(), ranges.iter().nth(1)?);
    let offset = number(ip).checked_sub(number(primary.network()))?;
    Some(nth(secondary, offset)).filter(|it| primary.contains(&ip) && secondary.contains(it))
}

/// Every address that a pod may have, beginning after `last`.
fn in_turn(ranges: Cidrs, last: IpAddr) -> impl DoubleEndedIterator<Item = IpAddr> {
    let span = |range: IpNet| number(range.broadcast()) - number(range.network());
    // Short IPv6 addresses are easier to read, and no node runs more pods.
    let end = ranges.iter().map(span).fold(0xffff, u128::min);
    let count = end.saturating_sub(2);
    let start = (number(last) - number(ranges.primary().network())).saturating_sub(1);
    (0..count).map(move |i| nth(ranges.primary(), 2 + (start + i) % count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hands_out_in_turn_and_remembers() {
        let dir = tempfile::tempdir().unwrap();
        let range: Cidrs = "10.42.1.0/29".parse().unwrap();
        let mut book = Ipam::open(dir.path(), range).unwrap();
        let ips: Vec<_> = ["a", "b", "c"]
            .map(|u| book.allocate(u).unwrap().to_string())
            .into();
        assert_eq!(ips, ["10.42.1.2", "10.42.1.3", "10.42.1.4"]);
        assert_eq!(
            book.allocate("a").unwrap().to_string(),
            "10.42.1.2",
            "asking twice changes nothing"
        );
        book.release("a").unwrap();
        assert_eq!(
            book.allocate("d").unwrap().to_string(),
            "10.42.1.5",
            "a freed address rests"
        );

        assert_eq!(Vec::from_iter(holders(dir.path())), ["b", "c", "d"]);
        let mut book = Ipam::open(dir.path(), range).unwrap();
        assert_eq!(book.get("d").unwrap().to_string(), "10.42.1.5");
        assert_eq!(book.allocate("e").unwrap().to_string(), "10.42.1.6");
        assert_eq!(
            book.allocate("f").unwrap().to_string(),
            "10.42.1.2",
            "wraps past the end"
        );
        assert!(matches!(book.allocate("g"), Err(IpamError::Exhausted(_))));
        book.release("nobody").unwrap();
    }

    #[test]
    fn the_smaller_range_limits_both_families() {
        let dir = tempfile::tempdir().unwrap();
        let ranges: Cidrs = "fd00::/64,10.42.1.0/30".parse().unwrap();
        let mut book = Ipam::open(dir.path(), ranges).unwrap();
        let ip = book.allocate("a").unwrap();
        assert_eq!(ip.to_string(), "fd00::2");
        assert_eq!(second_ip(ranges, ip), "10.42.1.2".parse().ok());
        assert!(book.allocate("b").is_err());
    }
}
