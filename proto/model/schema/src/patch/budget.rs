//! The work that one patch may cause: a small multiple of the object and the patch together.
//!
//! A patch can name the same large list thousands of times, so neither size alone bounds the cost.

use serde_json::Value;

pub(super) struct Budget(usize);

/// About the length of a value as JSON. Lists and objects count for more, as they do in memory.
pub fn weight(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 3,
        Value::Array(items) => 8 + items.iter().map(weight).sum::<usize>(),
        Value::Object(members) => {
            let members = members
                .iter()
                .map(|(key, value)| key.len() + 3 + weight(value));
            32 + members.sum::<usize>()
        }
        _ => 2,
    }
}

impl Budget {
    /// Creates the budget for an object and a patch that have `input` bytes together.
    pub(super) fn new(input: usize) -> Self {
        Self(16 * input + (256 << 10))
    }

    /// Charges `bytes`, and returns `false` if the budget is exhausted.
    pub(super) fn spend(&mut self, bytes: usize) -> bool {
        self.0 = self.0.saturating_sub(bytes);
        self.0 > 0
    }
}
