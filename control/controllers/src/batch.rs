//! The controllers of Jobs and CronJobs, and those that clean up after Jobs.

pub mod cron_job;
pub mod job;
pub mod ttl;
pub mod untracked;
