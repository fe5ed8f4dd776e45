//! How long a watch lets changes gather before it writes again.
//!
//! A write costs a TLS record, a system call and a wake-up of the client, however little it carries. With many watchers of a busy
//! kind that is most of the server's work, and the writers wait behind it. A change after a quiet time is never held back.

use std::time::Duration;

/// About what one write costs the server and its client together.
const PER_WATCHER: Duration = Duration::from_micros(40);
const LONGEST: Duration = Duration::from_millis(10);
/// Timers are no finer.
const SHORTEST: Duration = Duration::from_millis(1);
/// A write of this size is worth its cost, and its watcher may be behind.
const LARGE: usize = 32 * 1024;

/// The pause after a write of `bytes`, while the kind has so many watchers.
pub(super) fn after(bytes: usize, watchers: u32) -> Option<Duration> {
    let pause = (PER_WATCHER * watchers).min(LONGEST);
    (pause >= SHORTEST && bytes < LARGE).then_some(pause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_writes_to_many_watchers_are_followed_by_a_pause() {
        for (bytes, watchers, expected) in [
            (1000, 1, None),
            (1000, 10, None),
            (1000, 100, Some(PER_WATCHER * 100)),
            (1000, u32::MAX, Some(LONGEST)),
            (LARGE, 100, None),
        ] {
            assert_eq!(after(bytes, watchers), expected, "{bytes} {watchers}");
        }
    }
}
