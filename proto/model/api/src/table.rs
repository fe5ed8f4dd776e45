//! The columns and cells of the Tables that `kubectl get` prints.
//!
//! Follows `pkg/printers/internalversion/printers.go`. Cells are made from an object's JSON in any served version.

pub(crate) mod columns;
pub(crate) mod printer;

use jiff::Timestamp;
use serde_json::Value;

use crate::kinds::ResourceType;
pub use crate::table::printer::Column;
use columns::PRINTERS;
use printer::{AGE, CREATED_AT, NAME, Printer, age, created_at, name, number_at};

/// The columns and cells of the kinds that have no printer in `PRINTERS`.
const DEFAULT: Printer = Printer {
    columns: &[NAME, CREATED_AT],
    cells: |object, _| vec![name(object), created_at(object)],
};

fn printer(resource_type: &ResourceType) -> &'static Printer {
    PRINTERS
        .iter()
        .flat_map(|part| part.iter())
        .find(|(group, kind, _)| *group == resource_type.group && *kind == resource_type.kind)
        .map_or(&DEFAULT, |(.., printer)| printer)
}

/// The columns of a kind, as a Table's `columnDefinitions` has them.
pub fn columns(resource_type: &ResourceType) -> Vec<Value> {
    match &resource_type.custom {
        Some(custom) => custom.columns(),
        None => printer(resource_type)
            .columns
            .iter()
            .map(Column::definition)
            .collect(),
    }
}

/// The cells of `object`, in column order.
pub fn cells(resource_type: &ResourceType, object: &Value, now: Timestamp) -> Vec<Value> {
    match &resource_type.custom {
        Some(custom) => custom.cells(object, now),
        None => (printer(resource_type).cells)(object, now),
    }
}

/// The columns and cells of a Scale. It is only a subresource, so it has no `ResourceType`.
pub fn of_scale(scale: &Value, now: Timestamp) -> (Vec<Value>, Vec<Value>) {
    let columns = [
        NAME,
        Column::number("Desired", "The desired number of replicas."),
        Column::number("Available", "The current number of replicas."),
        AGE,
    ];
    let cells = vec![
        name(scale),
        number_at(scale, "spec.replicas").into(),
        number_at(scale, "status.replicas").into(),
        age(scale, now),
    ];
    (columns.iter().map(Column::definition).collect(), cells)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::KINDS;
    use crate::values::time;
    use serde_json::json;

    #[test]
    fn every_kind_has_as_many_cells_as_columns() {
        for resource_type in KINDS {
            let empty = json!({"metadata": {"name": "a"}});
            assert_eq!(
                cells(resource_type, &empty, time::now()).len(),
                columns(resource_type).len(),
                "{}",
                resource_type.kind
            );
        }
    }
}
