//! Tests of gets, lists and watches, and of how responses are encoded.

pub mod fan_out;
pub mod go_keys;
pub mod indexes;
pub mod loose_names;
pub mod node_feed;
pub mod protobuf;
