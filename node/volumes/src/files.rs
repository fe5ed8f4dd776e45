//! Works on the files in a volume: their content, their owners and the space that they take.

pub mod ownership;
pub mod quota;
pub mod space;
pub mod writer;
