//! Runs the controllers and the scheduler, and the other loops that act on API objects: applying
//! manifests, scraping metrics and backing up volumes.

pub mod controllers;
pub mod event;
pub mod executor;
pub mod gathering;
pub mod manifests;
pub mod volumes;
