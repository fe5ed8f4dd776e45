//! Reads a volume's files for a backup or a move: detects changes, pauses the pods that write to
//! them, and captures their state at one point in time.

pub mod capture;
pub mod checksum;
pub mod losses;
pub mod pause;
pub mod scan;
pub mod view;
