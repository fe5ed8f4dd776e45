//! A fake pod network for tests, which makes no change in the kernel. It allocates addresses with
//! the real IPAM and its files, and keeps each pod's network link in memory.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use caravel_net::Cidrs;

use crate::pods::attacher::Attacher;
use crate::pods::ipam::{self, Ipam};
use crate::pods::{Attached, NetworkError};

/// The links of one machine, which outlive its daemon. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct FakeNetwork {
    links: Arc<Mutex<BTreeMap<String, Attached>>>,
}

impl FakeNetwork {
    /// Opens the network for one run of the daemon, as [`crate::PodNetwork::open`] does.
    pub fn open(&self, state_dir: &Path, ranges: Cidrs) -> Result<Arc<dyn Attacher>, NetworkError> {
        Ok(Arc::new(FakeAttacher {
            network: self.clone(),
            ranges,
            ipam: Mutex::new(Ipam::open(state_dir, ranges)?),
        }))
    }

    /// Lists the connected pods by UID. [`ipam::holders`] lists the pods that have an address.
    pub fn links(&self) -> BTreeMap<String, Attached> {
        lock(&self.links).clone()
    }

    /// Removes every link. The addresses stay allocated on disk.
    pub fn reboot(&self) {
        lock(&self.links).clear();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct FakeAttacher {
    network: FakeNetwork,
    ranges: Cidrs,
    ipam: Mutex<Ipam>,
}

impl FakeAttacher {
    fn attached(&self, ip: IpAddr) -> Attached {
        let second_ip = ipam::second_ip(self.ranges, ip);
        Attached { ip, second_ip }
    }
}

#[async_trait]
impl Attacher for FakeAttacher {
    fn ranges(&self) -> Cidrs {
        self.ranges
    }

    async fn attach(&self, _: &Path, uid: &str) -> Result<Attached, NetworkError> {
        let attached = self.attached(lock(&self.ipam).allocate(uid)?);
        lock(&self.network.links).insert(uid.to_owned(), attached);
        Ok(attached)
    }

    async fn detach(&self, uid: &str) -> Result<(), NetworkError> {
        lock(&self.ipam).release(uid)?;
        lock(&self.network.links).remove(uid);
        Ok(())
    }

    async fn addresses(&self) -> Vec<(String, Attached)> {
        let ipam = lock(&self.ipam);
        ipam.pods()
            .map(|(uid, ip)| (uid.to_owned(), self.attached(ip)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::path::PathBuf;

    use super::*;
    use crate::kernel::netns;
    use crate::pods::ipam::IpamError;
    use crate::pods::{NetworkConfig, PodNetwork};

    /// These ranges have room for one pod.
    fn ranges() -> Cidrs {
        "10.42.7.0/30,fd00:0:0:7::/64".parse().unwrap()
    }

    /// The checks that both the fake and the real network must pass.
    async fn suite(open: impl AsyncFn(&Path) -> Arc<dyn Attacher>, netns: &Path) {
        let state = tempfile::tempdir().unwrap();
        let network = open(state.path()).await;
        assert_eq!(network.ranges(), ranges());
        let expected = Attached {
            ip: "10.42.7.2".parse().unwrap(),
            second_ip: "fd00:0:0:7::2".parse().ok(),
        };
        for _ in 0..2 {
            assert_eq!(network.attach(netns, "a").await.unwrap(), expected);
        }
        assert_eq!(ipam::stored(state.path(), "a"), Some(expected.ip));

        // Opening the network again simulates a restart of the daemon.
        let network = open(state.path()).await;
        assert_eq!(network.addresses().await, [("a".to_owned(), expected)]);
        let refused = network.attach(netns, "b").await;
        assert!(matches!(
            refused,
            Err(NetworkError::Ipam(IpamError::Exhausted(_)))
        ));
        for uid in ["a", "a", "unknown"] {
            network.detach(uid).await.unwrap();
        }
        assert!(ipam::holders(state.path()).is_empty());
        assert_eq!(network.attach(netns, "b").await.unwrap(), expected);
    }

    #[tokio::test]
    async fn suite_on_the_fake() {
        let network = FakeNetwork::default();
        suite(
            async |state| network.open(state, ranges()).unwrap(),
            Path::new("netns"),
        )
        .await;
        assert_eq!(Vec::from_iter(network.links().into_keys()), ["b"]);
        network.reboot();
        assert!(network.links().is_empty());
    }

    async fn open_real(state: &Path) -> Arc<dyn Attacher> {
        let config = NetworkConfig {
            bridge: "caravel0".into(),
            pod_cidr: ranges(),
            cluster_cidr: "10.42.0.0/16,fd00::/56".parse().unwrap(),
            mtu: 1500,
            state_dir: state.to_owned(),
            dns_ip: "10.43.0.10".parse().unwrap(),
        };
        Arc::new(PodNetwork::open(config).await.unwrap())
    }

    #[tokio::test]
    async fn suite_on_the_kernel() {
        if caravel_support::skip::without_root() {
            return;
        }
        let namespaces = [
            netns::create().await.unwrap(),
            netns::create().await.unwrap(),
        ];
        let [host, pod] = namespaces
            .each_ref()
            .map(|file| PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd())));
        netns::within(&host, move || async move { suite(open_real, &pod).await })
            .await
            .unwrap();
    }
}
