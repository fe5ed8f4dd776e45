//! Checks the *records*, the JSON files that list the CSI volumes, devices and ResourceClaims that
//! are set up on the node, without starting the node.

use std::path::Path;

use caravel_node_state::record::RecordError;

use crate::{csi, devices, dra};

/// Fails if a record in the data directory is unreadable or damaged.
pub fn check_records(data_dir: &Path) -> Result<(), RecordError> {
    csi::check_record(data_dir)?;
    devices::check_record(data_dir)?;
    dra::check_record(data_dir)
}
