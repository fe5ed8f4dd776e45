//! An `emptyDir` of huge pages. Follows `getPageSizeMountOption` of `pkg/volume/emptydir`.

use std::collections::BTreeSet;

use caravel_api::quantity::Quantity;
use k8s_openapi::api::core::v1::Pod;

/// Returns the page size in bytes for the medium `HugePages` or `HugePages-<size>`. The pod must
/// request pages of that size.
pub(super) fn page_size(pod: &Pod, medium: &str) -> Result<i64, String> {
    let bytes = |size: &str| Quantity::parse(size).ok().map(|quantity| quantity.value());
    let requests = pod.spec.iter().flat_map(caravel_pod::resources::requests);
    let sizes = requests.filter_map(|(name, _)| bytes(name.strip_prefix("hugepages-")?));
    let sizes = BTreeSet::from_iter(sizes);
    let found = match medium.strip_prefix("HugePages-") {
        Some(size) => bytes(size).filter(|size| sizes.contains(size)),
        None if sizes.len() > 1 => {
            return Err(format!(
                "medium: {medium} can't be used if container requests multiple huge page sizes"
            ));
        }
        None => sizes.first().copied().filter(|_| medium == "HugePages"),
    };
    found.ok_or_else(|| format!("medium {medium}: hugePages storage requested, but there is no resource request for huge pages"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_size_is_one_that_the_pod_requests() {
        let (one_size, two_sizes) = (
            json!({"hugepages-2Mi": "4Mi"}),
            json!({"hugepages-2Mi": "4Mi", "hugepages-1Gi": "1Gi"}),
        );
        for (requests, medium, size) in [
            (&one_size, "HugePages", Some(2 << 20)),
            (&two_sizes, "HugePages-1Gi", Some(1 << 30)),
            (&two_sizes, "HugePages", None),
            (&one_size, "HugePages-1Gi", None),
            (&json!({}), "HugePages", None),
        ] {
            let pod = json!({"spec": {"containers": [{"resources": {"requests": requests}}]}});
            assert_eq!(
                page_size(&serde_json::from_value(pod).unwrap(), medium).ok(),
                size,
                "{medium}"
            );
        }
    }
}
