//! Builds the names of a pod's log directory and of the symlinks to its containers' logs. They are
//! the same as the kubelet's, because log collectors parse them.
//!
//! A file name has at most 255 bytes. If the kubelet's format would exceed that, the pod's name is
//! shortened within the file name.

const MAX_FILE_NAME: usize = 255;
/// The fewest digits of the container's ID that a link's name must keep. The kubelet truncates a
/// long name at its end, where the ID is. With fewer digits, two runs of a container could get the
/// same link.
const MIN_ID_DIGITS: usize = 8;
const SUFFIX: &str = ".log";

/// The name of a pod's directory in `/var/log/pods`. Passing the shortened pod name from such a
/// directory gives the same directory again.
#[must_use]
pub fn log_directory(namespace: &str, pod: &str, uid: &str) -> String {
    let pod = truncate_pod_name(pod, namespace.len() + uid.len() + 2);
    format!("{namespace}_{pod}_{uid}")
}

/// The name of a container's link in `/var/log/containers`.
#[must_use]
pub fn log_link(namespace: &str, pod: &str, container: &str, id: &str) -> String {
    let middle = format!("_{namespace}_{container}-");
    let free = MAX_FILE_NAME.saturating_sub(pod.len() + middle.len() + SUFFIX.len());
    if free >= MIN_ID_DIGITS {
        return format!("{pod}{middle}{id:.free$}{SUFFIX}");
    }
    let pod = truncate_pod_name(pod, middle.len() + id.len() + SUFFIX.len());
    format!("{pod}{middle}{id}{SUFFIX}")
}

/// Truncates a pod's name to fit in a file name that has `taken` other bytes. The result is still a
/// valid pod name.
fn truncate_pod_name(pod: &str, taken: usize) -> &str {
    let free = MAX_FILE_NAME.saturating_sub(taken);
    if pod.len() <= free {
        return pod;
    }
    pod[..pod.floor_char_boundary(free)].trim_end_matches(['-', '.'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_fits_and_the_kubelets_names_are_kept() {
        let uid = "0f0e0d0c-1111-4222-8333-444444444444";
        let ids = ["1", "2"].map(|digit| digit.repeat(64));
        for (label_length, length) in (1..=253).flat_map(|length| [(1, length), (63, length)]) {
            let namespace = "n".repeat(label_length);
            let container = "c".repeat(label_length);
            let pod = "p.".repeat(127)[..length - 1].to_owned() + "p";

            let directory = log_directory(&namespace, &pod, uid);
            let kubelet_name = format!("{namespace}_{pod}_{uid}");
            assert!(
                directory.len() <= 255 && (directory == kubelet_name || kubelet_name.len() > 255)
            );
            let shortened = directory.split('_').nth(1).unwrap();
            assert_eq!(log_directory(&namespace, shortened, uid), directory);

            let links = ids
                .each_ref()
                .map(|id| log_link(&namespace, &pod, &container, id));
            assert!(links[0] != links[1] && links[0].len() <= 255);
            let untruncated = format!("{pod}_{namespace}_{container}-{}", ids[0]);
            let kubelet_name = format!("{untruncated:.251}.log");
            // The kubelet's name is used exactly if it keeps eight digits of the ID.
            assert_eq!(links[0] == kubelet_name, kubelet_name.contains("-11111111"));
        }
    }
}
