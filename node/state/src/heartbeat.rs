//! Derives the node's *fitness* from its Lease renewals, without any I/O. Fitness decides which
//! node announces a load balancer's address on the local network. A `Good` node takes the address
//! from a `Poor` node, and a `Fair` node neither takes nor loses the address.
//!
//! Nodes notice the start and the end of an API outage some seconds apart. So when its renewals
//! begin to fail or to succeed, a node is `Fair` for `MARGIN` before it becomes `Poor` or `Good`.
//! An outage that affects all nodes therefore moves no addresses.

use std::time::{Duration, Instant};

use caravel_network::announce::Fitness;

/// How long a node is `Fair` after its renewals begin to fail or to succeed. It is longer than the
/// time between two renewals.
const MARGIN: Duration = Duration::from_secs(25);

/// Whether the last renewal succeeded, and since when renewals have had that result. It is `None` until one has failed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Heartbeat(Option<(bool, Instant)>);

impl Heartbeat {
    pub fn record(&mut self, succeeded: bool, now: Instant) {
        // Record only a change of the result. `None` counts as a success.
        if self.0.is_none_or(|(last, _)| last) != succeeded {
            self.0 = Some((succeeded, now));
        }
    }

    pub fn fitness(self, now: Instant) -> Fitness {
        match self.0 {
            Some((_, since)) if now < since + MARGIN => Fitness::Fair,
            Some((false, _)) => Fitness::Poor,
            _ => Fitness::Good,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_fair_for_a_while_before_it_becomes_poor_or_good() {
        use Fitness::{Fair, Good, Poor};
        let (start, mut heartbeat) = (Instant::now(), Heartbeat::default());
        // Each row has the time in seconds, whether the renewal succeeded, and the resulting
        // fitness.
        let renewals = [
            (0, true, Good),
            (10, false, Fair),
            (40, false, Poor),
            (50, true, Fair),
            (80, true, Good),
        ];
        for (second, succeeded, expected) in renewals {
            let now = start + Duration::from_secs(second);
            heartbeat.record(succeeded, now);
            assert_eq!(heartbeat.fitness(now), expected, "at {second} s");
        }
    }
}
