//! The files that the runtime keeps on the node: their paths, the records and logs of containers, and
//! the deadlines at which fenced pods must stop.

pub mod deadlines;
pub mod logs;
pub mod paths;
pub mod record;
