//! Sets of IPs or ports as sorted, disjoint ranges: nftables refuses ranges that overlap. An IP is
//! represented as an integer. This module does no I/O.

use caravel_net::{Family, number};
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::IPBlock;

/// Sorted ranges that neither overlap nor touch, each as its first and its last value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ranges(Vec<(u128, u128)>);

impl FromIterator<(u128, u128)> for Ranges {
    fn from_iter<I: IntoIterator<Item = (u128, u128)>>(ranges: I) -> Self {
        let mut ranges: Vec<_> = ranges
            .into_iter()
            .filter(|(first, last)| first <= last)
            .collect();
        ranges.sort_unstable();
        // Merge each range into the previous one if the two overlap or touch.
        ranges.dedup_by(|(first, last), (_, previous_last)| {
            let is_merged = *first <= previous_last.saturating_add(1);
            if is_merged {
                *previous_last = (*previous_last).max(*last);
            }
            is_merged
        });
        Self(ranges)
    }
}

impl Ranges {
    /// Returns the IPs of `family` that any of these NetworkPolicy `ipBlock`s allows.
    pub fn of_blocks<'a>(blocks: impl Iterator<Item = &'a IPBlock>, family: Family) -> Self {
        let range = |cidr: &String| {
            let net = cidr
                .parse::<IpNet>()
                .ok()
                .filter(|net| family.has(net.addr()))?;
            Some((number(net.network()), number(net.broadcast())))
        };
        let mut allowed = Vec::new();
        for block in blocks {
            let Some((first, last)) = range(&block.cidr) else {
                continue;
            };
            let except: Self = block.except.iter().flatten().filter_map(range).collect();
            // Collect the gaps between the exceptions. The block 0-15 without 4-7 gives 0-3 in the
            // loop, and 8-15 after it. A gap whose end is before its start is dropped by `collect`.
            //
            // `gap_start` is `None` after an exception that ends at the highest possible value.
            let mut gap_start = Some(first);
            for (except_first, except_last) in except.0 {
                if let Some(start) = gap_start
                    && except_first > 0
                {
                    allowed.push((start, last.min(except_first - 1)));
                }
                gap_start = except_last.checked_add(1).map(|after| after.max(first));
            }
            if let Some(start) = gap_start {
                allowed.push((start, last));
            }
        }
        allowed.into_iter().collect()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn contains(&self, value: u128) -> bool {
        (self.0.iter()).any(|(from, to)| (*from..=*to).contains(&value))
    }

    /// Whether every value from `first` to `last` is included.
    pub fn covers(&self, first: u128, last: u128) -> bool {
        (self.0.iter()).any(|(from, to)| *from <= first && last <= *to)
    }

    /// Formats the ranges as the right side of an nftables match. Returns `None` if there are none.
    pub fn expression(&self, show: impl Fn(u128) -> String) -> Option<String> {
        let show_range = |(from, to): &(u128, u128)| match from == to {
            true => show(*from),
            false => format!("{}-{}", show(*from), show(*to)),
        };
        match &self.0[..] {
            [] => None,
            [only] => Some(show_range(only)),
            all => {
                let all: Vec<String> = all.iter().map(show_range).collect();
                Some(format!("{{ {} }}", all.join(", ")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests every pair of `ipBlock`s with one `except` each, within a window of eight IPs at the
    /// start or the end of the address space.
    #[test]
    fn an_ip_is_allowed_if_a_block_has_it_in_its_cidr_and_not_in_its_except() {
        // Each window has its IP family, the number of bits in an address, and its first IP.
        let windows = [
            (Family::V4, 32, 0),
            (Family::V4, 32, u128::from(u32::MAX) - 7),
            (Family::V6, 128, u128::MAX - 7),
        ];
        for (family, bits, base) in windows {
            let window = IpNet::new(family.address(base), bits - 3).unwrap();
            let nets = || (bits - 3..=bits).flat_map(|length| window.subnets(length).unwrap());
            let blocks: Vec<_> = nets()
                .flat_map(|cidr| nets().map(move |except| (cidr, except)))
                .collect();
            for (a, b) in blocks
                .iter()
                .flat_map(|a| blocks.iter().map(move |b| (a, b)))
            {
                let written = [a, b].map(|(cidr, except)| IPBlock {
                    cidr: cidr.to_string(),
                    except: Some(vec![except.to_string()]),
                });
                let ranges = Ranges::of_blocks(written.iter(), family);
                // The ranges are sorted, and neither overlap nor touch.
                assert!(ranges.0.windows(2).all(|pair| pair[0].1 + 1 < pair[1].0));
                for ip in (base..=base + 7).map(|value| family.address(value)) {
                    let allows = |(cidr, except): &(IpNet, IpNet)| {
                        cidr.contains(&ip) && !except.contains(&ip)
                    };
                    assert_eq!(ranges.contains(number(ip)), allows(a) || allows(b));
                }
            }
        }
    }
}
