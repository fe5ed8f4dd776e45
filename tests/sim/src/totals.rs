//! Counters of the events in a simulation. A run of many seeds fails if a counter stays zero,
//! because that kind of event was then not tested.

use std::fmt;

macro_rules! totals {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// The counts of one seed, or the sums over many seeds.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct Totals { $($(#[$doc])* pub $name: u64),* }

        impl Totals {
            pub fn add(&mut self, other: &Totals) {
                $(self.$name += other.$name;)*
            }

            /// The names of the counters that are zero.
            pub fn never_happened(&self) -> Vec<&'static str> {
                let all = [$((stringify!($name), self.$name)),*];
                all.into_iter().filter(|(_, count)| *count == 0).map(|(name, _)| name).collect()
            }

            /// Parses the text that [`fmt::Display`] prints.
            pub fn parse(text: &str) -> Self {
                let mut totals = Totals::default();
                for word in text.split_whitespace() {
                    let Some((name, count)) = word.split_once('=') else { continue };
                    let count = count.parse().unwrap_or(0);
                    match name {
                        $(stringify!($name) => totals.$name = count,)*
                        _ => {}
                    }
                }
                totals
            }
        }

        impl fmt::Display for Totals {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let all = [$((stringify!($name), self.$name)),*];
                let words: Vec<String> = all.iter().map(|(name, count)| format!("{name}={count}")).collect();
                f.write_str(&words.join(" "))
            }
        }
    };
}

totals! {
    /// Simulated seconds.
    seconds,
    faults,
    crashes,
    /// Disks that were rolled back to an older state.
    rollbacks,
    /// Clusters that were reset from one surviving server.
    resets,
    /// Partitions that were kept unchanged while a connected majority had to serve requests.
    frozen_graphs,
    hung_disks,
    slow_links,
    /// Followers that received a snapshot over a slow link under load, and then caught up.
    catch_ups,
    elections,
    log_truncations,
    snapshot_installs,
    membership_changes,
    leader_transfers,
    /// Increases of the version of the log entry formats.
    level_raises,
    /// Updates that were logged as a delta to the old object.
    spliced_updates,
    /// Unflushed disk writes that were lost in crashes.
    lost_disk_writes,
    messages,
    /// Lost messages.
    lost,
    /// Duplicated messages.
    duplicated,
    refused_connections,
    writes,
    unknown_outcomes,
    /// Forwarded writes whose outcome was read from the log, because the leader did not respond.
    settled,
    consistent_reads,
    watch_events,
    watch_resumptions,
    relists,
    /// Acknowledged writes of controllers.
    loop_writes,
    /// Writes of controllers that were refused because their leader had been deposed.
    loop_writes_deposed,
    /// Comparisons of the replicas with the reference implementation of the store.
    checks,
}
