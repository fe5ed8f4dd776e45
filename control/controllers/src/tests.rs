//! Tests of the rules that every controller must keep.

pub mod interference_tests;
pub mod memory_tests;
pub mod property_tests;
pub mod scale_tests;
pub mod tenant_tests;
