//! A server's configuration: plain data, which the program builds from its file, flags and environment.

mod cluster;
mod declare;
pub mod duration;
pub mod settings;
mod value;

pub use cluster::{ClusterSettings, Component, DECLARATIONS, Overlay, PodNetwork};
pub use declare::{Declaration, InvalidValue, Kind, Values};
pub use value::{Form, Parser};

use caravel_adapter::PrometheusConfig;
use caravel_apiserver::AuditLog;
use caravel_auth::token::IssuerConfig;
use caravel_net::{Cidrs, Pool, nth};
use caravel_store::Timing;
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// A server's configuration.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// `/var/lib/caravel/server`: the database (`db/`) and other state that must survive a restart.
    pub data_dir: PathBuf,
    /// The directory `/etc/caravel`, for secrets that are kept apart from the data. These are the
    /// encryption keys (`keys/`), the admin kubeconfig and a join token.
    pub etc_dir: PathBuf,
    /// Where the API listens.
    pub listen: SocketAddr,
    /// The Raft port, on the same address as `listen`.
    pub peer_port: u16,
    /// The servers of a cluster to join, as `https://IP:6443`. `None` creates a new cluster. This
    /// field is used only at the server's first start.
    pub join: Option<Vec<String>>,
    /// The setting `token`: a generated token or a password, which this server presents to join. If
    /// the cluster was created with that password, this server also accepts it from others.
    pub join_token: Option<String>,
    /// A password with which nodes, but not servers, may join.
    pub agent_token: Option<String>,
    /// The time between scheduled snapshots; zero disables them. The next two fields say how many are kept, and where.
    pub snapshot_interval: std::time::Duration,
    pub snapshot_retention: usize,
    pub snapshot_dir: Option<PathBuf>,
    /// The address at which nodes and pods reach this server. The default is loopback, which
    /// [`ServerConfig::check`] refuses, so the caller must set an address of the machine.
    pub advertise: IpAddr,
    /// This server's name.
    pub name: String,
    /// Further names and addresses of the serving certificate.
    pub tls_sans: Vec<String>,
    /// The setting `server-token`: the token with which other machines may join, as
    /// `K10<hash>::<id>:<secret>`, `<id>:<secret>` or a bare secret. By default, it is generated.
    pub server_token: Option<String>,
    /// If this process also runs a node, the CAs that the node trusts. They are empty until it has
    /// joined with the token in [`ServerConfig::node_token_path`].
    pub ca_of_node_beside: Option<String>,
    /// Where the administrator's kubeconfig is written; `<etc>/kubeconfig.yaml` by default.
    pub kubeconfig: Option<PathBuf>,
    pub kubeconfig_access: FileAccess,
    /// The server's URL in the kubeconfig. See [`ServerConfig::local_url`] for the default.
    pub kubeconfig_server: Option<String>,
    /// OIDC providers.
    pub authentication: caravel_apiserver::AuthenticationSettings,
    /// Where scheduled backups are uploaded.
    pub snapshot_s3: Option<crate::backups::S3Config>,
    /// The directory whose manifests are applied automatically; `<data>/manifests` by default.
    pub manifests_dir: Option<PathBuf>,
    pub ui: UiConfig,
    /// Where each request is recorded (`--audit-log-path`); nowhere by default.
    pub audit_log: Option<AuditLog>,
    /// Where custom and external metrics come from.
    pub metrics: MetricsConfig,
    /// Bytes of stored objects that this server can hold. `None` derives the quota from its memory.
    pub datastore_quota: Option<u64>,
    /// The CA for automatic certificates (`--acme-*`).
    pub acme: Option<caravel_acme::Config>,
    /// If the API has a virtual IP (`api_address`), the server publishes on this channel the time
    /// of its last contact with a quorum. Only a server with a quorum may hold that IP.
    pub quorum_contact: watch::Sender<Option<crate::QuorumContact>>,
    /// The health of the supervised loops, including those that the caller runs beside the server.
    pub components: caravel_supervisor::Statuses,
    /// Profiles and extenders (`--scheduler-config`).
    pub scheduler: Arc<caravel_scheduler::Config>,
    /// The cluster-wide settings that this server runs with.
    pub cluster: ClusterSettings,
    /// The cluster-wide settings as text, and which of them this server was given explicitly.
    /// [`ServerConfig::inheriting`] sets this field.
    pub settings: LocalSettings,
}

/// The permissions of a file that holds credentials.
#[derive(Clone, Copy, Debug)]
pub struct FileAccess {
    pub mode: u32,
    /// The ID of the file's group, if it is not the server's own.
    pub group: Option<u32>,
}

impl FileAccess {
    pub const PRIVATE: Self = Self {
        mode: 0o600,
        group: None,
    };
}

/// One server's view of the cluster-wide settings.
#[derive(Clone, Debug, Default)]
pub struct LocalSettings {
    /// The values from the server's flags, environment or file, even if they equal the defaults.
    pub(crate) given: Values,
    /// The values that the server runs with.
    pub(crate) running: Values,
}

/// A function that examines the cluster and returns a JSON report. Its argument is the path of the
/// admin kubeconfig.
pub type Check =
    fn(PathBuf) -> futures::future::BoxFuture<'static, anyhow::Result<serde_json::Value>>;

/// The web UI's files and the checks of `caravel doctor`, which the program supplies.
#[derive(Clone, Debug, Default)]
pub struct UiConfig {
    pub files: &'static [caravel_apiserver::ui::File],
    /// Reports the state of the cluster's servers.
    pub servers: Option<Check>,
    /// Runs the checks of `caravel doctor` for the web UI.
    pub doctor: Option<Check>,
    /// Runs the checks for the admin API. Unlike `doctor`, it also checks all API objects.
    pub diagnosis: Option<Check>,
}

/// The sources of custom and external metrics. By default nodes scrape their pods, and the built-in rules apply.
#[derive(Clone, Debug, Default)]
pub struct MetricsConfig {
    /// A file of rules in the format of prometheus-adapter.
    pub rules: Option<PathBuf>,
    pub prometheus: Option<PrometheusConfig>,
}

/// Why a configuration cannot work.
#[derive(Debug, thiserror::Error)]
pub enum ServerConfigError {
    /// Two networks overlap.
    #[error(
        "cluster-cidr {cluster} and service-cidr {service} overlap: choose networks that share no address"
    )]
    Overlap { cluster: IpNet, service: IpNet },
    /// A network is too small or too large.
    #[error("service-cidr {0} must have between {1} and {2} bits")]
    ServiceSize(IpNet, u8, u8),
    /// A network is too small for a range per node.
    #[error("cluster-cidr {0} must have fewer than {1} bits: every node gets a /{1} of it")]
    ClusterSize(IpNet, u8),
    #[error(
        "cluster-cidr {0} and service-cidr {1} must have the same IP families, in the same order"
    )]
    Families(String, String),
    #[error("load-balancer-pool {0} overlaps {1}, which belongs to pods or Services")]
    Pool(Pool, IpNet),
    #[error("api-address {0} {1}")]
    ApiAddress(IpAddr, &'static str),
    #[error("service-account-issuer {0:?} {1}")]
    Issuer(String, &'static str),
    #[error("service-account-jwks-uri {0:?} is not an https URL")]
    JwksUri(String),
    /// The election timeout is so short that a healthy leader would be replaced.
    #[error(
        "election-timeout {election} ms must be at least five times heartbeat-interval {heartbeat} ms, and that at least 10"
    )]
    Timing { heartbeat: u64, election: u64 },
    /// Other machines cannot reach an unspecified or loopback address, and the API's Endpoints must not name one.
    #[error(
        "advertise-address {0} is not reachable from other machines: use an address of this machine"
    )]
    Advertise(IpAddr),
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            data_dir: "/var/lib/caravel/server".into(),
            etc_dir: "/etc/caravel".into(),
            listen: SocketAddr::from(([0, 0, 0, 0], 6443)),
            peer_port: 2380,
            join: None,
            join_token: None,
            agent_token: None,
            snapshot_interval: std::time::Duration::from_secs(12 * 3600),
            snapshot_retention: 5,
            snapshot_dir: None,
            advertise: IpAddr::V4(Ipv4Addr::LOCALHOST),
            name: "server".to_owned(),
            tls_sans: Vec::new(),
            server_token: None,
            ca_of_node_beside: None,
            kubeconfig: None,
            kubeconfig_access: FileAccess::PRIVATE,
            kubeconfig_server: None,
            authentication: Default::default(),
            snapshot_s3: None,
            manifests_dir: None,
            ui: Default::default(),
            audit_log: None,
            metrics: MetricsConfig::default(),
            datastore_quota: None,
            acme: None,
            quorum_contact: watch::Sender::default(),
            components: Default::default(),
            scheduler: Arc::default(),
            cluster: ClusterSettings::default(),
            settings: LocalSettings::default(),
        }
    }
}

impl ServerConfig {
    /// Validates the configuration before anything is started.
    ///
    /// # Errors
    /// See [`ServerConfigError`].
    pub fn check(&self) -> Result<(), ServerConfigError> {
        self.check_ranges()?;
        self.check_api_address()?;
        self.check_issuers()?;
        if self.cluster.heartbeat_interval < 10
            || self.cluster.election_timeout < self.cluster.heartbeat_interval * 5
        {
            return Err(ServerConfigError::Timing {
                heartbeat: self.cluster.heartbeat_interval,
                election: self.cluster.election_timeout,
            });
        }
        if self.advertise.is_unspecified() || self.advertise.is_loopback() {
            return Err(ServerConfigError::Advertise(self.advertise));
        }
        Ok(())
    }

    fn check_ranges(&self) -> Result<(), ServerConfigError> {
        let (pods, services) = (self.cluster.cluster_cidr, self.cluster.service_cidr);
        if !pods.families().eq(services.families()) {
            return Err(ServerConfigError::Families(
                pods.to_string(),
                services.to_string(),
            ));
        }
        for (cluster, service) in pods.iter().zip(services.iter()) {
            // The prefix length of a node's pod CIDR, and the limits for that of the Service CIDR.
            let (node_bits, shortest, longest) = match cluster {
                IpNet::V4(_) => (24, 8, 28),
                IpNet::V6(_) => (64, 48, 124),
            };
            if cluster.contains(&service) || service.contains(&cluster) {
                return Err(ServerConfigError::Overlap { cluster, service });
            }
            if !(shortest..=longest).contains(&service.prefix_len()) {
                return Err(ServerConfigError::ServiceSize(service, shortest, longest));
            }
            if cluster.prefix_len() >= node_bits {
                return Err(ServerConfigError::ClusterSize(cluster, node_bits));
            }
            for pool in self.cluster.load_balancer().unwrap_or_default() {
                if let Some(range) = [cluster, service]
                    .into_iter()
                    .find(|range| pool.overlaps(*range))
                {
                    return Err(ServerConfigError::Pool(*pool, range));
                }
            }
        }
        Ok(())
    }

    fn check_issuers(&self) -> Result<(), ServerConfigError> {
        let IssuerConfig { issuers, jwks_uri } = &self.cluster.service_accounts();
        for (index, issuer) in issuers.iter().enumerate() {
            let why = if issuer.is_empty() || issuer.contains(char::is_whitespace) {
                "is empty or contains white space"
            } else if issuer.contains(':') && url::Url::parse(issuer).is_err() {
                "contains a ':' but is not a valid URL"
            } else if issuers[..index].contains(issuer) {
                "is already specified"
            } else if self.authentication.has_provider(issuer) {
                "is also the issuer of an OIDC provider"
            } else {
                continue;
            };
            return Err(ServerConfigError::Issuer(issuer.clone(), why));
        }
        match jwks_uri {
            Some(uri) if !url::Url::parse(uri).is_ok_and(|url| url.scheme() == "https") => {
                Err(ServerConfigError::JwksUri(uri.clone()))
            }
            _ => Ok(()),
        }
    }

    fn check_api_address(&self) -> Result<(), ServerConfigError> {
        let Some(address) = self.cluster.api_address else {
            return Ok(());
        };
        let why = if address == self.advertise {
            "is this server's own address: choose an unused one on the servers' network"
        } else if address.is_unspecified() || address.is_loopback() || address.is_multicast() {
            "cannot be announced on a network"
        } else if self.cluster.cluster_cidr.contains(address)
            || self.cluster.service_cidr.contains(address)
        {
            "belongs to pods or Services: choose an unused one on the servers' network"
        } else if !self.listen.ip().is_unspecified() {
            "needs the API to listen on all addresses: remove bind-address"
        } else {
            return Ok(());
        };
        Err(ServerConfigError::ApiAddress(address, why))
    }

    /// The URL of the API at its virtual IP (`api_address`), which all servers share.
    #[must_use]
    pub fn shared_url(&self) -> Option<String> {
        let address = SocketAddr::new(self.cluster.api_address?, self.listen.port());
        Some(format!("https://{address}"))
    }

    /// Cluster IP of the Service `default/kubernetes`.
    #[must_use]
    pub fn kubernetes_ip(&self) -> IpAddr {
        nth(self.cluster.service_cidr.primary(), 1)
    }

    /// Cluster IP of the Service `kube-system/kube-dns`.
    #[must_use]
    pub fn dns_ip(&self) -> IpAddr {
        dns_ip(self.cluster.service_cidr)
    }

    /// The administrator's kubeconfig.
    #[must_use]
    pub fn kubeconfig_path(&self) -> PathBuf {
        self.kubeconfig
            .clone()
            .unwrap_or_else(|| self.etc_dir.join("kubeconfig.yaml"))
    }

    /// The file with a join token for nodes. It is written with a new cluster, and for a node on
    /// this machine that has yet to join.
    #[must_use]
    pub fn node_token_path(&self) -> PathBuf {
        self.etc_dir.join("node-token")
    }

    /// The URL of this server, for clients on its machine.
    #[must_use]
    pub fn local_url(&self) -> String {
        self.kubeconfig_server.clone().unwrap_or_else(|| {
            let host = if self.listen.ip().is_unspecified() {
                IpAddr::V4(Ipv4Addr::LOCALHOST)
            } else {
                self.listen.ip()
            };
            format!("https://{}", SocketAddr::new(host, self.listen.port()))
        })
    }

    /// Where other servers reach this one.
    #[must_use]
    pub fn peer_address(&self) -> String {
        SocketAddr::new(self.advertise, self.peer_port).to_string()
    }

    /// The directory of local snapshots.
    #[must_use]
    pub fn snapshots(&self) -> PathBuf {
        self.snapshot_dir
            .clone()
            .unwrap_or_else(|| self.data_dir.join("snapshots"))
    }

    /// Raft's heartbeat interval and election timeout.
    #[must_use]
    pub fn timing(&self) -> Timing {
        Timing::of(
            self.cluster.heartbeat_interval,
            self.cluster.election_timeout,
        )
    }

    /// The server's URL for nodes.
    #[must_use]
    pub fn node_url(&self) -> String {
        format!(
            "https://{}",
            SocketAddr::new(self.advertise, self.listen.port())
        )
    }
}

pub(crate) fn dns_ip(service_cidr: Cidrs) -> IpAddr {
    nth(service_cidr.primary(), 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_checked() {
        let with = |cluster: &str, service: &str| ServerConfig {
            cluster: ClusterSettings {
                cluster_cidr: cluster.parse().unwrap(),
                service_cidr: service.parse().unwrap(),
                ..ClusterSettings::default()
            },
            advertise: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
            ..ServerConfig::default()
        };
        assert!(with("10.42.0.0/16", "10.43.0.0/16").check().is_ok());
        assert!(with("10.0.0.0/8", "10.43.0.0/16").check().is_err());
        assert!(with("10.42.0.0/24", "10.43.0.0/16").check().is_err());
        let dual = with("fd00:42::/56,10.42.0.0/16", "fd00:43::/112,10.43.0.0/16");
        assert!(dual.check().is_ok());
        assert_eq!(dual.dns_ip().to_string(), "fd00:43::a");
        assert!(
            with("10.42.0.0/16,fd00:42::/56", "10.43.0.0/16")
                .check()
                .is_err()
        );
        assert!(with("fd00:42::/64", "fd00:43::/112").check().is_err());
        // `pool` is the load balancer pool, and `address` is the API's virtual IP.
        for (pool, address, is_valid) in [
            ("192.0.2.64/26", "192.0.2.9", true),
            ("10.41.0.0-10.42.0.0", "192.0.2.9", false),
            ("192.0.2.64/26", "192.0.2.1", false),
            ("192.0.2.64/26", "10.43.0.9", false),
        ] {
            let mut config = with("10.42.0.0/16", "10.43.0.0/16");
            config.cluster.load_balancer_pool = vec![pool.parse().unwrap()];
            config.cluster.api_address = address.parse().ok();
            assert_eq!(config.check().is_ok(), is_valid, "{pool} {address}");
        }
        assert_eq!(
            ServerConfig::default().dns_ip(),
            Ipv4Addr::new(10, 43, 0, 10)
        );
    }
}
