//! The order in which node ports are tried for a Service that does not specify one.
//!
//! The lowest ports of the range are the *static band*. They are tried last, so that a manifest can
//! specify one of them with little risk of a collision. Upstream: `calculateRangeOffset` in
//! pkg/registry/core/service/portallocator.

use std::ops::RangeInclusive;

use rand::{Rng, RngExt as _};

/// Yields every port of the range once: first the ports above the static band, and then the static
/// band. Each of the two parts starts at a random port and wraps around.
pub(super) fn candidates<R: Rng>(
    range: &RangeInclusive<u16>,
    random: &mut R,
) -> impl Iterator<Item = u16> + use<R> {
    let (first, size) = (usize::from(*range.start()), range.len());
    let static_size = if size > 16 {
        (size / 32).clamp(16, 128)
    } else {
        0
    };
    let mut band = |first: usize, size: usize| {
        let start = random.random_range(0..size.max(1));
        (0..size).map(move |index| first + (start + index) % size)
    };
    let ports = band(first + static_size, size - static_size).chain(band(first, static_size));
    ports.filter_map(|port| u16::try_from(port).ok())
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn every_port_is_tried_once_and_the_static_band_last() {
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        for (range, first_dynamic) in [
            (30000..=32767, 30086),
            (30000..=30000, 30000),
            (30000..=30015, 30000),
            (30000..=30016, 30016),
            (1..=65535, 129),
        ] {
            let mut ports: Vec<u16> = candidates(&range, &mut random).collect();
            assert!(
                ports.is_sorted_by_key(|port| *port < first_dynamic),
                "{range:?}"
            );
            ports.sort_unstable();
            assert!(ports.into_iter().eq(range.clone()), "{range:?}");
        }
    }
}
