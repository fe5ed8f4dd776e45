//! Tests over a whole API server, in one program so that it is linked once.

mod admission;
mod aggregation;
mod ask;
mod audit;
mod computed;
mod faults;
mod go_keys;
mod indexes;
mod kinds;
mod policies;
mod protobuf;
mod requests;
mod rights;
mod server;
mod writes;
