//! Reads the huge pages that the machine's administrator has reserved, and advertises them as
//! resources of the Node.

use std::collections::BTreeMap;

use caravel_api::Quantity;
use k8s_openapi::api::core::v1::NodeStatus;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

/// Maps each page size, in bytes, to the bytes that are reserved in pages of that size.
pub type Reserved = BTreeMap<i64, i64>;

pub(super) fn read() -> Reserved {
    let of_size = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let kib: i64 = name
            .strip_prefix("hugepages-")?
            .strip_suffix("kB")?
            .parse()
            .ok()?;
        let pages = std::fs::read_to_string(entry.path().join("nr_hugepages")).ok()?;
        Some((kib * 1024, kib * 1024 * pages.trim().parse::<i64>().ok()?))
    };
    let Ok(entries) = std::fs::read_dir("/sys/kernel/mm/hugepages") else {
        return Reserved::new();
    };
    entries.flatten().filter_map(of_size).collect()
}

/// Expresses `bytes` in the largest of the binary units `K`, `M` and `G` that divides it.
fn scaled(bytes: i64) -> (i64, char) {
    let units = [(30, 'G'), (20, 'M')].into_iter();
    let mut fitting = units.filter(|(shift, _)| bytes.trailing_zeros() >= *shift);
    let (shift, unit) = fitting.next().unwrap_or((10, 'K'));
    (bytes >> shift, unit)
}

/// A page size as it appears in cgroup file names, such as `2MB`.
pub fn cgroup_name(bytes: i64) -> String {
    let (number, unit) = scaled(bytes);
    format!("{number}{unit}B")
}

/// The page size in bytes of a resource such as `hugepages-2Mi`.
pub fn page_size(resource: &str) -> Option<i64> {
    Some(
        Quantity::parse(resource.strip_prefix("hugepages-")?)
            .ok()?
            .value(),
    )
}

/// Adds the reserved pages to capacity and allocatable, and subtracts them from the allocatable memory.
pub fn advertise(reserved: &Reserved, status: &mut NodeStatus) {
    let text = |bytes| match scaled(bytes) {
        (0, _) => "0".to_owned(),
        (number, unit) => format!("{number}{unit}i"),
    };
    for list in [&mut status.capacity, &mut status.allocatable] {
        let resources = reserved.iter().map(|(size, bytes)| {
            (
                format!("hugepages-{}", text(*size)),
                ApiQuantity(text(*bytes)),
            )
        });
        list.get_or_insert_default().extend(resources);
    }
    if let Some(memory) = (status.allocatable.as_mut()).and_then(|list| list.get_mut("memory")) {
        let total = Quantity::parse(&memory.0).map_or(0, |quantity| quantity.value());
        let left = (total - reserved.values().sum::<i64>()).max(0);
        *memory = ApiQuantity(format!("{}Ki", left / 1024));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reserved_pages_are_subtracted_from_allocatable_memory() {
        let mut status = serde_json::from_value(json!({"allocatable": {"memory": "1Gi"}})).unwrap();
        advertise(
            &Reserved::from([(64 << 10, 0), (2 << 20, 6 << 20)]),
            &mut status,
        );
        assert_eq!(
            json!(status.allocatable),
            json!({"memory": "1042432Ki", "hugepages-64Ki": "0", "hugepages-2Mi": "6Mi"})
        );
        assert_eq!(
            page_size("hugepages-2048Ki").map(cgroup_name).unwrap(),
            "2MB"
        );
    }
}
