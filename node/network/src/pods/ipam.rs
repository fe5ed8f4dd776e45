//! IP address management (IPAM): allocates pod addresses from this node's range.
//!
//! The only state is one file per pod, the pod's *record*. It is named by the pod's UID and
//! contains the pod's address, so a restarted daemon knows every address in use. Allocation is
//! round-robin, so that a released address is not reused at once. The network, gateway (first) and
//! broadcast addresses are never allocated. In a dual-stack cluster, only the address from the
//! primary range is stored. The pod's second address has the same offset in the secondary range.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use caravel_net::{Cidrs, nth, number};
use ipnet::IpNet;

/// Why an address could not be allocated or stored.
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
        source: std::io::Error,
    },
}

/// The address allocator of one node.
#[derive(Debug)]
pub struct Ipam {
    ranges: Cidrs,
    dir: PathBuf,
    taken: BTreeMap<String, IpAddr>,
    /// The address that was allocated last.
    last: IpAddr,
    /// The addresses that the node's self-test of the pod network uses temporarily. They are not
    /// stored.
    reserved: Vec<IpAddr>,
}

impl Ipam {
    /// Loads the allocations in `dir`, ignoring those outside the primary range.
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

    /// Returns the pod's address, and allocates the next free one if it has none.
    pub fn allocate(&mut self, uid: &str) -> Result<IpAddr, IpamError> {
        if let Some(ip) = self.taken.get(uid) {
            return Ok(*ip);
        }
        let ip = round_robin(self.ranges, self.last)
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

    /// Reserves the two highest free addresses for the self-test, if at least one more address
    /// stays free for a pod. Replaces an earlier reservation.
    pub(crate) fn reserve(&mut self) -> Option<[IpAddr; 2]> {
        self.unreserve();
        let first = gateway(self.ranges.primary());
        let mut free = round_robin(self.ranges, first)
            .rev()
            .filter(|ip| !self.is_used(*ip));
        let pair = [free.next()?, free.next()?];
        let _left_for_a_pod = free.next()?;
        drop(free);
        self.reserved = pair.into();
        Some(pair)
    }

    pub(crate) fn unreserve(&mut self) {
        self.reserved.clear();
    }

    /// Releases the pod's address. An unknown pod is not an error.
    pub fn release(&mut self, uid: &str) -> Result<(), IpamError> {
        remove_stored(&self.dir, uid)?;
        self.taken.remove(uid);
        Ok(())
    }

    /// Lists each pod's UID and address.
    pub fn pods(&self) -> impl Iterator<Item = (&str, IpAddr)> {
        self.taken.iter().map(|(uid, ip)| (uid.as_str(), *ip))
    }

    /// The address of this pod, if it has one.
    pub fn get(&self, uid: &str) -> Option<IpAddr> {
        self.taken.get(uid).copied()
    }
}

/// Returns the UIDs of the pods that have a record in `dir`, even if its address is outside the
/// current range.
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

/// Reads the pod's address from its record in `dir`.
pub fn stored(dir: &Path, uid: &str) -> Option<IpAddr> {
    let text = std::fs::read_to_string(dir.join(uid)).ok()?;
    text.trim().parse().ok()
}

/// The bridge's own address: the first of the range.
pub fn gateway(range: IpNet) -> IpAddr {
    nth(range, 1)
}

/// The address in the secondary range that has the same offset as `ip` has in the primary one.
pub fn second_ip(ranges: Cidrs, ip: IpAddr) -> Option<IpAddr> {
    let (primary, secondary) = (ranges.primary(), ranges.iter().nth(1)?);
    let offset = number(ip).checked_sub(number(primary.network()))?;
    Some(nth(secondary, offset))
        .filter(|second| primary.contains(&ip) && secondary.contains(second))
}

/// Returns every allocatable address, beginning after `last`. In 10.42.1.0/29, the addresses after
/// .4 are .5, .6, .2, .3 and .4.
fn round_robin(ranges: Cidrs, last: IpAddr) -> impl DoubleEndedIterator<Item = IpAddr> {
    // `number` converts an address to an integer, and `nth` returns the address at an offset.
    let span = |range: IpNet| number(range.broadcast()) - number(range.network());
    // Use at most 65,535 addresses of a range. No node runs more pods than that, and the limit
    // keeps IPv6 addresses short.
    let end = ranges.iter().map(span).fold(0xffff, u128::min);
    // The offsets `2..end` are allocatable, because 0 is the network and 1 is the gateway.
    let count = end.saturating_sub(2);
    let last_offset = number(last) - number(ranges.primary().network());
    // This is the position of the next offset, `last_offset + 1`, within `2..end`.
    let start = last_offset.saturating_sub(1);
    (0..count).map(move |i| nth(ranges.primary(), 2 + (start + i) % count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocation_is_round_robin_and_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let range: Cidrs = "10.42.1.0/29".parse().unwrap();
        let mut allocator = Ipam::open(dir.path(), range).unwrap();
        let ips: Vec<_> = ["a", "b", "c"]
            .map(|u| allocator.allocate(u).unwrap().to_string())
            .into();
        assert_eq!(ips, ["10.42.1.2", "10.42.1.3", "10.42.1.4"]);
        assert_eq!(
            allocator.allocate("a").unwrap().to_string(),
            "10.42.1.2",
            "allocation is idempotent"
        );
        allocator.release("a").unwrap();
        assert_eq!(
            allocator.allocate("d").unwrap().to_string(),
            "10.42.1.5",
            "a released address is not reused at once"
        );

        assert_eq!(Vec::from_iter(holders(dir.path())), ["b", "c", "d"]);
        let mut allocator = Ipam::open(dir.path(), range).unwrap();
        assert_eq!(allocator.get("d").unwrap().to_string(), "10.42.1.5");
        assert_eq!(allocator.allocate("e").unwrap().to_string(), "10.42.1.6");
        assert_eq!(
            allocator.allocate("f").unwrap().to_string(),
            "10.42.1.2",
            "wraps past the end"
        );
        assert!(matches!(
            allocator.allocate("g"),
            Err(IpamError::Exhausted(_))
        ));
        allocator.release("nobody").unwrap();
    }

    #[test]
    fn the_smaller_range_limits_both_families() {
        let dir = tempfile::tempdir().unwrap();
        let ranges: Cidrs = "fd00::/64,10.42.1.0/30".parse().unwrap();
        let mut allocator = Ipam::open(dir.path(), ranges).unwrap();
        let ip = allocator.allocate("a").unwrap();
        assert_eq!(ip.to_string(), "fd00::2");
        assert_eq!(second_ip(ranges, ip), "10.42.1.2".parse().ok());
        assert!(allocator.allocate("b").is_err());
    }
}
