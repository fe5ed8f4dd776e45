//! The users of the simulated cluster: their applications, and their API requests.

pub mod apps;
pub mod client;
pub mod database;
pub mod user;
