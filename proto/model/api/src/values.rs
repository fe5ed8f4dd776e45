//! Parsers and formatters for the small languages in API fields, such as quantities, durations, names
//! and selectors.

pub mod cron;
pub mod duration;
pub mod jsonpath;
pub mod names;
pub mod percent;
pub mod quantity;
pub mod selector;
pub mod time;
