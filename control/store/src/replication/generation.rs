//! Reads and writes a cluster's *generation* (ADR 52). A restore or a reset creates a new cluster
//! from an old one, and gives the new cluster a higher generation. The number is stored as an
//! object in the cluster's state. It is unrelated to `metadata.generation`.

use caravel_api::{Encoded, Key};
use serde::Deserialize;
use serde_json::json;

use crate::objects::state::State;
use crate::objects::txn::{Change, Expect, Txn};

/// No kind is stored under this prefix, so no API request reads it.
pub(crate) const KEY: &str = "/registry/caravel/generation/current";

#[derive(Deserialize)]
struct Record {
    cluster: String,
    generation: u64,
}

/// Returns the generation that is recorded in `state`, or 0 if the cluster was never restored.
/// `cluster` is the ID of the state's cluster, as 32 hexadecimal digits.
pub(crate) fn of(state: &State, cluster: &str) -> u64 {
    let entry = state.get(&Key::from(KEY));
    match entry.and_then(|entry| serde_json::from_slice::<Record>(&entry.json).ok()) {
        None => 0,
        Some(record) if record.cluster == cluster => record.generation,
        // The record names the cluster from which this cluster was restored. An earlier release did
        // the restore, and copied the record without updating it.
        Some(record) => record.generation.saturating_add(1),
    }
}

pub(crate) fn set(state: &mut State, cluster: &str, generation: u64) {
    let record =
        json!({"metadata": {"name": "current"}, "cluster": cluster, "generation": generation});
    let txn = Txn::new().with(Change::Put {
        key: Key::from(KEY),
        expect: Expect::Any,
        object: Encoded::new(record.to_string()).expect("the record has metadata"),
    });
    state
        .apply(&txn, &mut Vec::new())
        .expect("an unconditional put has no conflict");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_record_gives_the_generation() {
        let cluster = "5c1d0e6f7a8b49c2b3d4e5f60718293a";
        let mut state = State::default();
        assert_eq!(of(&state, cluster), 0);
        let stored = include_str!("../../../../tests/upgrade/generation/record.json");
        let txn = Txn::create(Key::from(KEY), Encoded::new(stored.trim()).unwrap());
        state.apply(&txn, &mut Vec::new()).unwrap();
        assert_eq!(of(&state, cluster), 1_798_500_000);
        assert_eq!(of(&state, "another"), 1_798_500_001);
        set(&mut state, "another", 7);
        assert_eq!(of(&state, "another"), 7);
    }
}
