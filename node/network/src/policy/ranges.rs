//! Sets of IPs or ports as sorted, disjoint ranges: nftables refuses ranges that overlap. Pure.

use ipnet::Ipv4Net;
use k8s_openapi::api::networking::v1::IPBlock;

/// Inclusive ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ranges(Vec<(u32, u32)>);

impl FromIterator<(u32, u32)> for Ranges {
    fn from_iter<I: IntoIterator<Item = (u32, u32)>>(ranges: I) -> Self {
        let mut ranges: Vec<_> = ranges.into_iter().filter(|it| it.0 <= it.1).collect();
        ranges.sort_unstable();
        ranges.dedup_by(|next, last| {
            let joins = next.0 <= last.1.saturating_add(1);
            if joins {
                last.1 = last.1.max(next.1);
            }
            joins
        });
        Self(ranges)
    }
}

impl Ranges {
    /// The IPs that any of the blocks allows. Pods have no IPv6, so such a block matches nothing.
    pub fn of_blocks<'a>(blocks: impl Iterator<Item = &'a IPBlock>) -> Self {
        let range = |cidr: &String| {
            let net: Ipv4Net = cidr.parse().ok()?;
            Some((u32::from(net.network()), u32::from(net.broadcast())))
        };
        let mut allowed = Vec::new();
        for block in blocks {
            let Some((first, last)) = range(&block.cidr) else {
                continue;
            };
            let except: Self = block.except.iter().flatten().filter_map(range).collect();
            let mut next = Some(first);
            for (from, to) in except.0 {
                allowed.extend(next.zip(from.checked_sub(1).map(|end| end.min(last))));
                next = to.checked_add(1).map(|after| after.max(first));
            }
            allowed.extend(next.map(|from| (from, last)));
        }
        allowed.into_iter().collect()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn contains(&self, value: u32) -> bool {
        (self.0.iter()).any(|(from, to)| (*from..=*to).contains(&value))
    }

    /// As the right side of an nftables match; `None` if it is empty.
    pub fn expression(&self, show: fn(u32) -> String) -> Option<String> {
        let one = |(from, to): &(u32, u32)| match from == to {
            true => show(*from),
            false => format!("{}-{}", show(*from), show(*to)),
        };
        match &self.0[..] {
            [] => None,
            [only] => Some(one(only)),
            all => {
                let all: Vec<String> = all.iter().map(one).collect();
                Some(format!("{{ {} }}", all.join(", ")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// Every pair of blocks with an exception each, within eight IPs at either end of the address space.
    #[test]
    fn blocks_allow_what_one_of_them_contains_and_does_not_except() {
        for base in [0, u32::MAX - 7] {
            let top = Ipv4Net::new(Ipv4Addr::from(base), 29).unwrap();
            let nets = || (29..=32).flat_map(|length| top.subnets(length).unwrap());
            let blocks: Vec<_> = nets().flat_map(|a| nets().map(move |b| (a, b))).collect();
            for (a, b) in blocks
                .iter()
                .flat_map(|a| blocks.iter().map(move |b| (a, b)))
            {
                let written = [a, b].map(|(cidr, except)| IPBlock {
                    cidr: cidr.to_string(),
                    except: Some(vec![except.to_string()]),
                });
                let ranges = Ranges::of_blocks(written.iter());
                assert!(ranges.0.windows(2).all(|it| it[0].1 + 1 < it[1].0));
                for ip in (base..=base + 7).map(Ipv4Addr::from) {
                    let allows =
                        |it: &(Ipv4Net, Ipv4Net)| it.0.contains(&ip) && !it.1.contains(&ip);
                    assert_eq!(ranges.contains(ip.into()), allows(a) || allows(b));
                }
            }
        }
    }
}
