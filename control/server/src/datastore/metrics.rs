//! The store's Prometheus metrics: Raft, disk, objects and watchers, computed at each scrape.
//!
//! A metric that Kubernetes or etcd also has keeps the same name, such as
//! `apiserver_storage_objects`. The other names begin with `caravel_`.

use crate::admin::site_certificates;
use crate::backups::last_backup;
use crate::control_loops::volumes;
use caravel_exporter::prometheus::core::{Collector, Desc};
use caravel_exporter::prometheus::proto::{
    Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType,
};
use caravel_store::latency::{BOUNDS, Counted};
use caravel_store::{CacheUsage, EncryptionStatus, Replica, Status, Store};

/// A collector that reads the store's status at each scrape.
pub(crate) struct StoreMetrics(pub Store);

impl Collector for StoreMetrics {
    fn desc(&self) -> Vec<&Desc> {
        // The collected families carry their own descriptions.
        Vec::new()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let (status, encryption) = (self.0.status(), self.0.encryption_status());
        let caches = caravel_store::cache_usage();
        let mut families = self.raft(&status);
        families.extend(encryption_at_rest(&encryption));
        families.extend(self.store(&status, &caches));
        families.extend(self.replicas());
        families.extend(self.last_backups());
        families.extend(caravel_host::blocking(|| self.certificates()));
        families.extend(caravel_host::blocking(|| self.volume_backups()));
        families.extend([caravel_build(), kubernetes_build()]);
        families.push(self.objects());
        let cluster = format!("{:032x}", self.0.identity().cluster);
        families.push(family(
            "apiserver_storage_size_bytes",
            "Disk space of this server's datastore.",
            MetricType::GAUGE,
            vec![labelled(
                "storage_cluster_id",
                &cluster,
                status.disk.allocated as f64,
            )],
        ));
        families
    }
}

fn flag(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}

fn encryption_at_rest(encryption: &EncryptionStatus) -> [MetricFamily; 2] {
    [
        gauge(
            "caravel_sealing_key",
            "ID of the key that this server encrypts new records with.",
            f64::from(encryption.key),
        ),
        gauge(
            "caravel_sealing_pending",
            "1 while some records are still encrypted with an older key.",
            flag(encryption.is_reencrypting()),
        ),
    ]
}

impl StoreMetrics {
    /// Reports this server's Raft state and its log.
    fn raft(&self, status: &Status) -> Vec<MetricFamily> {
        vec![
            gauge(
                "caravel_raft_term",
                "The current Raft term of this server.",
                status.term as f64,
            ),
            gauge(
                "caravel_raft_is_leader",
                "1 if this server is the leader.",
                flag(status.leads),
            ),
            gauge(
                "caravel_raft_has_leader",
                "1 if this server is in contact with a leader that has a quorum.",
                flag(*self.0.contact().borrow()),
            ),
            gauge(
                "caravel_raft_voters",
                "Number of voting servers.",
                status.voters.len() as f64,
            ),
            gauge(
                "caravel_raft_level",
                "The level of log entries that all members support.",
                f64::from(status.level.0),
            ),
            gauge(
                "caravel_raft_last_log_index",
                "The last entry of this server's log.",
                status.last_log as f64,
            ),
            gauge(
                "caravel_raft_applied_index",
                "The last entry that this server applied.",
                status.applied as f64,
            ),
            gauge(
                "caravel_raft_log_bytes",
                "Bytes of log entries that are kept.",
                status.log_bytes as f64,
            ),
            counter(
                "caravel_raft_leader_changes_total",
                "Leaders that this server has seen since it started.",
                status.leader_changes as f64,
            ),
            counter(
                "caravel_raft_forwards_settled_total",
                "Times that this server recovered the outcome of forwarded writes from the log because the leader did not respond.",
                status.settled as f64,
            ),
            gauge(
                "caravel_raft_snapshot_index",
                "The last entry that this server's newest snapshot covers.",
                status.snapshot as f64,
            ),
            gauge(
                "caravel_raft_purged_index",
                "The last entry that was purged from this server's log.",
                status.purged as f64,
            ),
            histogram(
                "caravel_raft_append_duration_seconds",
                "Time to write new log entries to this server's disk.",
                &status.appends,
            ),
            histogram(
                "caravel_raft_commit_duration_seconds",
                "How long a write takes until a majority has it on disk.",
                &status.commits,
            ),
        ]
    }

    /// Reports the store's watchers, and its use of disk and memory.
    fn store(&self, status: &Status, caches: &CacheUsage) -> Vec<MetricFamily> {
        vec![
            gauge(
                "caravel_watch_watchers",
                "Watches that are open on this server's store.",
                status.watchers as f64,
            ),
            histogram(
                "caravel_watch_delay_seconds",
                "How long a change waits until a watcher receives it.",
                &status.watch_delays,
            ),
            gauge(
                "caravel_store_revision",
                "The newest revision that this server serves.",
                status.revision.0 as f64,
            ),
            gauge(
                "caravel_store_disk_full",
                "1 if this server's disk has too little free space for writes.",
                flag(status.full.is_some()),
            ),
            gauge(
                "caravel_store_object_bytes",
                "Bytes of all objects as JSON.",
                status.object_bytes as f64,
            ),
            gauge(
                "caravel_store_db_size_bytes",
                "Disk space of this server's datastore, with its reserve.",
                status.disk.allocated as f64,
            ),
            gauge(
                "caravel_store_db_size_in_use_bytes",
                "Estimated bytes of the objects and log entries in it.",
                status.disk.in_use as f64,
            ),
            counter(
                "caravel_store_defragmentations_total",
                "How often this server has defragmented its datastore since it started.",
                status.disk.defragmentations as f64,
            ),
            gauge(
                "caravel_watch_ring_bytes",
                "Bytes of past changes kept for watchers.",
                status.ring_bytes as f64,
            ),
            gauge(
                "caravel_store_decoded_bytes",
                "Estimated bytes of the decoded objects that are cached or in use.",
                caches.decoded as f64,
            ),
            gauge(
                "caravel_store_serialized_bytes",
                "Bytes of the objects that are cached in protobuf or completed JSON.",
                caches.serialized as f64,
            ),
            gauge(
                "caravel_store_superseded_bytes",
                "Bytes of old revisions that only lists, responses and lagging watchers keep in memory.",
                self.0.superseded() as f64,
            ),
            histogram(
                "caravel_store_flush_duration_seconds",
                "How long one flush to the disk takes.",
                &status.flushes,
            ),
        ]
    }

    /// The replication lag of the other servers, which only the leader knows.
    fn replicas(&self) -> Vec<MetricFamily> {
        let status = self.0.status();
        let (last_log, time_as_leader) = (status.last_log, status.led);
        let members = self.0.members().list();
        let per_server = |number: &dyn Fn(&Replica) -> Option<f64>| -> Vec<Metric> {
            let metrics = members.iter().filter_map(|member| {
                Some(labelled("server", &member.id.to_string(), number(member)?))
            });
            metrics.collect()
        };
        let lag = family(
            "caravel_raft_replica_lag_entries",
            "Log entries by which a server lags behind the leader.",
            MetricType::GAUGE,
            per_server(&|member| member.lag(last_log).map(|lag| lag as f64)),
        );
        let silent = family(
            "caravel_raft_replica_silent_seconds",
            "Time since a server last responded to the leader.",
            MetricType::GAUGE,
            per_server(&|member| {
                member
                    .silent_ms(time_as_leader)
                    .map(|silent| silent as f64 / 1000.0)
            }),
        );
        let mut families = vec![lag, silent];
        families.retain(|family| !family.get_metric().is_empty());
        families
    }

    /// The time at which each server last saved a snapshot of the datastore as a backup.
    fn last_backups(&self) -> Option<MetricFamily> {
        let saved = last_backup::all(&self.0.snapshot()).into_iter();
        let metrics: Vec<Metric> = saved
            .map(|backup| labelled("server", &backup.member.to_string(), backup.created as f64))
            .collect();
        (!metrics.is_empty()).then(|| {
            family(
                "caravel_snapshot_saved_timestamp_seconds",
                "When a server last saved a backup, in seconds since 1970.",
                MetricType::GAUGE,
                metrics,
            )
        })
    }

    /// The expiry of *site certificates*, which are those of Ingresses and Gateways, and the ACME
    /// orders for them that are failing.
    fn certificates(&self) -> Vec<MetricFamily> {
        let snapshot = self.0.snapshot();
        let sites = site_certificates::served(&snapshot, caravel_api::time::now().as_second());
        let orders = site_certificates::failing_orders(&snapshot);
        let expiry = sites
            .iter()
            .map(|site| of_secret(&site.namespace, &site.secret, site.not_after));
        let overdue = sites
            .iter()
            .map(|site| of_secret(&site.namespace, &site.secret, site.overdue_at));
        let failing = orders
            .iter()
            .map(|order| of_secret(&order.namespace, &order.secret, 1));
        let mut families = vec![
            family(
                "caravel_site_certificate_expiration_timestamp_seconds",
                "When the certificate of an Ingress or a Gateway expires.",
                MetricType::GAUGE,
                expiry.collect(),
            ),
            family(
                "caravel_site_certificate_overdue_timestamp_seconds",
                "When the certificate of an Ingress or a Gateway should have been renewed.",
                MetricType::GAUGE,
                overdue.collect(),
            ),
            family(
                "caravel_acme_order_failing",
                "1 while the order for a Secret fails, or a limit delays it.",
                MetricType::GAUGE,
                failing.collect(),
            ),
        ];
        families.retain(|family| !family.get_metric().is_empty());
        families
    }

    /// The times and the faults of the backups of PersistentVolumeClaims.
    fn volume_backups(&self) -> Vec<MetricFamily> {
        let cluster = self.0.snapshot().into();
        let claims = volumes::report::claims(&cluster, caravel_api::time::now());
        let (mut saved, mut checked, mut read, mut faults) = (vec![], vec![], vec![], vec![]);
        for report in &claims {
            let namespace = ("namespace", report.claim.namespace.as_str());
            let claim = ("persistentvolumeclaim", report.claim.name.as_str());
            for (metrics, time) in [
                (&mut saved, report.saved),
                (&mut checked, report.checked),
                (&mut read, report.read),
            ] {
                metrics.extend(time.map(|time| with_labels(&[namespace, claim], time.as_second())));
            }
            for reason in &report.faults {
                faults.push(with_labels(
                    &[namespace, claim, ("reason", &format!("{reason:?}"))],
                    1,
                ));
            }
        }
        let settings = volumes::report::classes(&cluster)
            .into_iter()
            .map(|(class, reason)| {
                with_labels(
                    &[("reason", &format!("{reason:?}")), ("storageclass", &class)],
                    1,
                )
            });
        let families = [
            (
                "caravel_volume_backup_timestamp_seconds",
                "Everything that was written to a volume before this time is in a backup.",
                saved,
            ),
            (
                "caravel_volume_backup_checked_timestamp_seconds",
                "When a node last found all data that a volume's last backup needs.",
                checked,
            ),
            (
                "caravel_volume_backup_read_timestamp_seconds",
                "When a node last read a part of the data in a volume's repository.",
                read,
            ),
            (
                "caravel_volume_backup_fault",
                "1 while a volume's backups have this fault.",
                faults,
            ),
            (
                "caravel_volume_backup_setting_fault",
                "1 while a backup setting of a StorageClass is invalid or has no effect.",
                settings.collect(),
            ),
        ];
        let used = families
            .into_iter()
            .filter(|(.., metrics)| !metrics.is_empty());
        used.map(|(name, help, metrics)| family(name, help, MetricType::GAUGE, metrics))
            .collect()
    }

    fn objects(&self) -> MetricFamily {
        let metrics = self
            .0
            .snapshot()
            .counts()
            .into_iter()
            .map(|(resource, count)| labelled("resource", &resource, count as f64))
            .collect();
        family(
            "apiserver_storage_objects",
            "[STABLE] Number of stored objects at the time of last check split by kind.",
            MetricType::GAUGE,
            metrics,
        )
    }
}

/// The Caravel release, as a label.
fn caravel_build() -> MetricFamily {
    family(
        "caravel_build_info",
        "Always 1; the release is the label.",
        MetricType::GAUGE,
        vec![labelled("version", env!("CARGO_PKG_VERSION"), 1.0)],
    )
}

/// The Kubernetes version that `/version` reports. The usual alert on version skew compares it with
/// the version of the nodes.
fn kubernetes_build() -> MetricFamily {
    let mut metric = value(1.0);
    let labels = caravel_api::release::BUILD_LABELS;
    metric.set_label(Vec::from(labels.map(|(name, text)| label(name, text))));
    family(
        "kubernetes_build_info",
        "The Kubernetes version. Always 1.",
        MetricType::GAUGE,
        vec![metric],
    )
}

fn family(name: &str, help: &str, kind: MetricType, metrics: Vec<Metric>) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(name.to_owned());
    family.set_help(help.to_owned());
    family.set_field_type(kind);
    family.set_metric(metrics);
    family
}

fn value(number: f64) -> Metric {
    let mut gauge = Gauge::default();
    gauge.set_value(number);
    let mut metric = Metric::default();
    metric.set_gauge(gauge);
    metric
}

fn label(name: &str, text: &str) -> LabelPair {
    let mut pair = LabelPair::default();
    pair.set_name(name.to_owned());
    pair.set_value(text.to_owned());
    pair
}

fn labelled(name: &str, text: &str, number: f64) -> Metric {
    let mut metric = value(number);
    metric.set_label(vec![label(name, text)]);
    metric
}

fn with_labels(labels: &[(&str, &str)], number: i64) -> Metric {
    let mut metric = value(number as f64);
    let pairs = labels.iter().map(|(name, text)| label(name, text));
    metric.set_label(pairs.collect());
    metric
}

fn of_secret(namespace: &str, secret: &str, number: i64) -> Metric {
    with_labels(&[("namespace", namespace), ("secret", secret)], number)
}

fn gauge(name: &str, help: &str, number: f64) -> MetricFamily {
    family(name, help, MetricType::GAUGE, vec![value(number)])
}

fn counter(name: &str, help: &str, number: f64) -> MetricFamily {
    let mut counter = Counter::default();
    counter.set_value(number);
    let mut metric = Metric::default();
    metric.set_counter(counter);
    family(name, help, MetricType::COUNTER, vec![metric])
}

fn histogram(name: &str, help: &str, counted: &Counted) -> MetricFamily {
    let buckets = BOUNDS.iter().zip(counted.cumulative).map(|(bound, count)| {
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(*bound);
        bucket.set_cumulative_count(count);
        bucket
    });
    let mut histogram = Histogram::default();
    histogram.set_sample_count(counted.count);
    histogram.set_sample_sum(counted.sum.as_secs_f64());
    histogram.set_bucket(buckets.collect());
    let mut metric = Metric::default();
    metric.set_histogram(histogram);
    family(name, help, MetricType::HISTOGRAM, vec![metric])
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::{Encoded, Key};
    use caravel_exporter::Registry;
    use caravel_store::Txn;

    #[tokio::test]
    async fn a_scrape_has_the_expected_series() {
        let store = Store::memory().await.unwrap();
        let object = Encoded::new(r#"{"metadata":{"name":"a"}}"#).unwrap();
        let txn = Txn::create(Key::from("/registry/core/pods/a/a"), object);
        let range = caravel_api::KeyRange::prefix("/registry/core/pods/");
        let mut watch = store.watch(range, caravel_api::Revision(0)).await.unwrap();
        store.commit(txn).await.unwrap();
        watch.next().await.unwrap();
        let registry = Registry::new();
        registry.register(StoreMetrics(store)).unwrap();
        let text = String::from_utf8(registry.text().unwrap()).unwrap();
        for line in [
            "caravel_raft_is_leader 1",
            "caravel_raft_has_leader 1",
            "caravel_raft_voters 1",
            "caravel_store_revision 1",
            "apiserver_storage_objects{resource=\"pods\"} 1",
            "caravel_raft_commit_duration_seconds_count 1",
            "caravel_raft_commit_duration_seconds_bucket{le=\"+Inf\"} 1",
            "# TYPE apiserver_storage_size_bytes gauge",
            "caravel_sealing_key 1",
            "caravel_watch_watchers 1",
            "caravel_watch_delay_seconds_count 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in {text}");
        }
    }
}
