//! Tests of which cut links leave the Raft leader without a majority.

use super::leader_loses_quorum;

#[test]
fn a_leader_needs_a_majority_in_both_directions() {
    // The columns are the cut links as (from, to), the number of servers, and whether the
    // leader, server 0, loses its majority.
    for (links, servers, expected) in [
        (&[(0, 1), (1, 0)][..], 3, false),
        (&[(1, 2), (2, 1)], 3, false),
        (&[(0, 1), (2, 0)], 3, true),
        (&[(0, 1), (0, 2), (0, 3)], 5, true),
        (&[(0, 1), (2, 0)], 5, false),
    ] {
        assert_eq!(leader_loses_quorum(links, servers), expected, "{links:?}");
    }
}
