//! The faults that can be injected into a lab (a test cluster on one machine): network partitions,
//! delays, full disks, memory shortage and reboots.

pub mod cut;
pub mod delay;
pub mod disk;
pub mod isolation;
pub mod memory;
pub mod reboot;
