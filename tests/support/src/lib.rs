//! What several kinds of tests share: what clients were told, whether one order of events can explain it, and skipping.

pub mod history;
pub mod linear;
pub mod skip;
