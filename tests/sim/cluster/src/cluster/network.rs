//! The simulated network: the messages in flight between machines, and the links that are cut.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::host::{HostId, system::now};

/// A message is a closure that runs on the receiving machine when it arrives.
pub type Message = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub struct Network {
    /// The messages and their receivers. The key is the arrival time, and then a sequence number.
    in_flight: BTreeMap<(Duration, u64), (HostId, Message)>,
    /// The number of messages sent so far.
    sent: u64,
    /// For each (sender, receiver), the time until which that link is cut.
    cut_until: BTreeMap<(HostId, HostId), Duration>,
}

impl Network {
    /// Sends a message like a datagram: it is dropped if the link is cut.
    pub fn send(&mut self, from: HostId, to: HostId, message: Message) {
        if self.heals_at(from, to) == now() {
            self.send_after(now(), from, to, message);
        }
    }

    /// Sends a message as on a TCP connection: a cut link only delays it, and it does not overtake
    /// the connection's previous message, whose arrival time is `previous`. Returns the new
    /// message's arrival time.
    pub fn send_after(
        &mut self,
        previous: Duration,
        from: HostId,
        to: HostId,
        message: Message,
    ) -> Duration {
        let max_latency_ms = if rand::random_ratio(1, 50) { 150 } else { 3 };
        let latency = Duration::from_millis(rand::random_range(1..=max_latency_ms));
        let arrival = previous.max(self.heals_at(from, to) + latency);
        self.schedule(arrival, to, message);
        arrival
    }

    pub fn schedule(&mut self, at: Duration, to: HostId, message: Message) {
        self.sent += 1;
        self.in_flight.insert((at, self.sent), (to, message));
    }

    pub fn connects(&self, one: HostId, other: HostId) -> bool {
        self.heals_at(one, other).max(self.heals_at(other, one)) == now()
    }

    /// The time from which the link works. If the link is not cut, this is the current time.
    fn heals_at(&self, from: HostId, to: HostId) -> Duration {
        self.cut_until
            .get(&(from, to))
            .map_or(now(), |until| now().max(*until))
    }

    pub fn cut(&mut self, from: HostId, to: HostId, until: Duration) {
        self.cut_until.insert((from, to), until);
    }

    pub fn next_arrival(&self) -> Option<Duration> {
        self.in_flight.keys().next().map(|(arrival, _)| *arrival)
    }

    pub fn take_arrived(&mut self) -> Option<(HostId, Message)> {
        let first = self.in_flight.first_entry()?;
        (first.key().0 <= now()).then(|| first.remove())
    }
}
