//! Limits the work of applying one patch. The limit is a multiple of the combined size of the
//! object and the patch.
//!
//! Limiting the two sizes is not enough. A small patch can refer to the same large list thousands
//! of times, so its cost can be the product of the two sizes.

use serde_json::Value;

/// The number of bytes that the patch may still process.
pub(super) struct Budget(usize);

/// The approximate length of a value as JSON, in bytes. Each list and object adds a fixed amount
/// for its overhead in memory.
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
