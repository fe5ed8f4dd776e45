//! A daemon's part of `caravel upgrade apply`: it receives a program, runs it on trial, and installs it or rolls back (ADR 57).
//!
//! Servers and nodes authenticate the requests, and pass them to [`installer::serve`]. The state is global, as a process has one program.

pub mod children;
pub mod installer;
mod packages;
pub mod program;
pub mod protocol;
pub mod readiness;
mod staging;
pub mod supervisor;
pub mod trial;
