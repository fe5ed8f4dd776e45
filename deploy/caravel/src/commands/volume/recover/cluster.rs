//! The part of `caravel volume recover` that changes the cluster. For one PersistentVolumeClaim in
//! a backup repository, it creates the namespace, Secret and claim if they are missing, and then
//! restores the volume. Every step can be repeated.
//!
//! It never changes an existing Secret, the repository that a StorageClass already names, or a
//! volume that the recovery did not create.
//!
//! An annotation on the claim records the progress: `STARTED` or `FINISHED`.

use super::choice::{self, FINISHED, RECOVERY_ANNOTATION, STARTED, State};
use super::settings;
use super::source::BackupRepository;
use crate::cli::RecoverArgs;
use crate::commands::quorum::member;
use crate::commands::volume::claim::{Claim, pods_using, with_timeout};
use anyhow::{Context as _, Result, bail, ensure};
use caravel_api::storage::{
    LOCAL_PATH, SELECTED_NODE, annotation, claim_class, default_class, has_class,
};
use caravel_api::{ObjectMetaExt as _, ObjectName, Quantity, time};
use caravel_backup::job::Backup;
use caravel_backup::operation::Request;
use caravel_backup::{Policy, REPOSITORY, SECRET, mib};
use caravel_client::Api;
use caravel_client::connect::connect;
use caravel_codec::Codec;
use caravel_controllers::storage::binding::{annotate, volume_of};
use caravel_controllers::storage::matching::requested;
use caravel_diagnostics::plain::plain;
use caravel_server::claim_repository;
use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Secret,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Amount;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const OCCUPIED: &str = "the claim already has a volume, which was left alone. To replace its data, run `caravel volume restore`";

pub(super) struct Cluster<'a> {
    client: kube::Client,
    args: &'a RecoverArgs,
    /// The backup repository, with the Secret that gives access to it.
    source: &'a BackupRepository,
}

pub(super) enum Recovered {
    /// This run restored the claim.
    Now,
    /// An earlier run restored the claim.
    Earlier,
}

impl<'a> Cluster<'a> {
    pub async fn connect(args: &'a RecoverArgs, source: &'a BackupRepository) -> Result<Self> {
        let config = member::kubeconfig(&args.admin)?.config();
        let client = Box::pin(connect(&config)).await?;
        let cluster = Self {
            client,
            args,
            source,
        };
        let nodes = cluster.list::<Node>().await?;
        if let Some(to) = &args.to {
            let mut ready = nodes
                .iter()
                .filter(|node| caravel_net::node::is_ready(node));
            ensure!(
                ready.any(|node| node.metadata.name() == to),
                "node {to} is not ready, or does not exist"
            );
        }
        Ok(cluster)
    }

    /// Recovers one claim from its `backups`. `newest` has the newest backup of each selected claim.
    ///
    /// 1. Check that the claim is missing or empty, or that an earlier run began to restore it.
    /// 2. Choose the backup, the StorageClass and the node.
    /// 3. Give the class access to the repository (`configure`).
    /// 4. Create or annotate the claim as `STARTED`, and wait for its empty volume.
    /// 5. Restore the backup into that volume, and annotate the claim as `FINISHED`.
    pub async fn recover(
        &self,
        name: &ObjectName,
        backups: &[Backup],
        newest: &[Backup],
    ) -> Result<Recovered> {
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &name.namespace);
        let existing = with_timeout(claims.get_opt(&name.name)).await?;
        match self.state(existing.as_ref()).await? {
            State::Occupied => bail!("{OCCUPIED}"),
            State::Restored => {
                report(name, "already restored");
                return Ok(Recovered::Earlier);
            }
            // An earlier run was interrupted, and this run repeats the restore.
            State::Restoring => {}
            State::Empty => {
                if let Some(claim) = &existing {
                    self.check_options(claim)?;
                }
                let pods = pods_using(&self.client, &name.namespace, &name.name).await?;
                if let Some(pod) = pods.first() {
                    bail!(
                        "pod {} would run on an empty volume: stop it first",
                        pod.metadata.name()
                    );
                }
            }
        }
        let backup = choice::backup(backups, self.args.backup.as_deref(), time::now())?;
        let class = self.class(existing.as_ref(), backup).await?;
        let node = self.node(name, &class, backup).await?;
        let (lost_class, defaults) = (backup.class.as_deref(), &self.source.policy);
        let recorded = settings::missing(&class, lost_class, newest, defaults, time::now());
        Box::pin(self.configure(name, &class, recorded)).await?;
        let claim = match existing {
            // The resourceVersion makes the patch fail if the claim has been bound in the meantime.
            Some(claim) => {
                let version = claim.metadata.resource_version;
                let metadata = json!({"resourceVersion": version, "annotations": {RECOVERY_ANNOTATION: STARTED}});
                patch(&claims, &name.name, metadata).await?
            }
            None => Box::pin(self.create(name, &class, backup, &node)).await?,
        };
        // Find the claim's volume. A claim without one gets an empty volume on `node`.
        let bound = Box::pin(Claim::find_or_provision(
            self.client.clone(),
            name.clone(),
            Some(&node),
        ))
        .await?;
        ensure!(
            choice::is_provisioned_for(&claim, &bound.volume),
            "{OCCUPIED}"
        );
        let node = self.args.to.as_ref().unwrap_or(&bound.node);
        let date = time::rfc3339(backup.time);
        report(
            name,
            &format!("restoring {} from {date}", mib(backup.bytes)),
        );
        let request = Request::Restore {
            backup: backup.id.clone(),
        };
        report(
            name,
            &Box::pin(bound.run_operation(request, node)).await?.message,
        );
        patch(
            &claims,
            &name.name,
            json!({"annotations": {RECOVERY_ANNOTATION: FINISHED}}),
        )
        .await?;
        Ok(Recovered::Now)
    }

    /// Fails if `--size` or `--class` differs from an existing claim, because these options apply
    /// only when a claim is created.
    fn check_options(&self, claim: &PersistentVolumeClaim) -> Result<()> {
        let RecoverArgs { size, class, .. } = &self.args;
        ensure!(
            size.as_ref()
                .is_none_or(|size| size.nanos() == requested(claim))
                && class
                    .as_ref()
                    .is_none_or(|class| class == claim_class(claim)),
            "the claim exists with another size or class than the options name: delete the empty claim, or omit them"
        );
        Ok(())
    }

    async fn state(&self, claim: Option<&PersistentVolumeClaim>) -> Result<State> {
        let Some(claim) = claim else {
            return Ok(State::Empty);
        };
        let Some(volume) = volume_of(claim) else {
            return Ok(State::Empty);
        };
        let volumes = Api::<PersistentVolume>::all(self.client.clone());
        Ok(choice::state(
            claim,
            &with_timeout(volumes.get(volume)).await?,
        ))
    }

    /// Returns the class of an existing claim. For a new claim, it returns the class that `--class`
    /// names, or else the one that the backup records. The fallback is the cluster's default class.
    async fn class(
        &self,
        claim: Option<&PersistentVolumeClaim>,
        backup: &Backup,
    ) -> Result<StorageClass> {
        let wanted = match claim {
            Some(claim) => has_class(claim).then(|| claim_class(claim)),
            None => self.args.class.as_deref().or(backup.class.as_deref()),
        };
        let classes = self.list::<StorageClass>().await?;
        let class = match wanted {
            Some(name) => {
                let class = classes.iter().find(|class| class.metadata.name() == name);
                class.with_context(|| format!("StorageClass {name:?} does not exist: create it, or choose another with --class"))?
            }
            None => default_class(&classes)
                .context("the cluster has no default StorageClass: choose one with --class")?,
        };
        ensure!(
            class.provisioner == LOCAL_PATH,
            "StorageClass {} is not of the provisioner {LOCAL_PATH}: choose another with --class",
            class.metadata.name()
        );
        Ok(class.clone())
    }

    /// Returns the node for the restored volume: the one that `--to` names, or else a suitable one.
    async fn node(
        &self,
        claim: &ObjectName,
        class: &StorageClass,
        backup: &Backup,
    ) -> Result<String> {
        if let Some(node) = &self.args.to {
            return Ok(node.clone());
        }
        let nodes = self.list::<Node>().await?;
        let volumes = self.list::<PersistentVolume>().await?;
        let node = choice::node(&nodes, &volumes, class, &claim.namespace, backup.bytes);
        let node = node.context("every node that the class allows is cordoned, tainted or not ready: choose one with --to")?;
        Ok(node.to_owned())
    }

    /// Points the StorageClass at the repository, because a restore reads from the class's
    /// repository. Two annotations of the class name the repository, and the Secret in
    /// `kube-system` that has its credentials. Whichever of the three is missing is created. A class
    /// that had no repository also gets the annotations `recorded`.
    async fn configure(
        &self,
        claim: &ObjectName,
        class: &StorageClass,
        mut recorded: BTreeMap<String, String>,
    ) -> Result<()> {
        let name = class.metadata.name();
        let repository = self.source.policy.repository.as_str();
        let named_repository = annotation(&class.metadata, REPOSITORY);
        if let Some(other) =
            named_repository.filter(|named| named.trim_end_matches('/') != repository)
        {
            bail!(
                "StorageClass {name} backs up to {other}: choose another with --class, or change its annotation {REPOSITORY}"
            );
        }
        let named_secret = annotation(&class.metadata, SECRET);
        let secret_name = named_secret.unwrap_or(&self.source.policy.secret);
        let secrets = Api::<Secret>::namespaced(self.client.clone(), "kube-system");
        let mut secret = self.source.secret.clone();
        secret.metadata.name = Some(secret_name.to_owned());
        create_missing(&secrets, &secret).await?;
        let stored = with_timeout(secrets.get(secret_name)).await?;
        let policy = Policy {
            secret: secret_name.to_owned(),
            ..self.source.policy.clone()
        };
        // The Secret may have existed already. It must then give the same repository password.
        ensure!(
            claim_repository(&policy, &stored, claim)?.password
                == claim_repository(&policy, &secret, claim)?.password,
            "the Secret kube-system/{secret_name} has another password: name a new Secret in the annotation {SECRET} of StorageClass {name}"
        );
        if named_repository.is_none() || named_secret.is_none() {
            // The settings of a class that already backs up are in use, even if they are defaults.
            if named_repository.is_some() {
                recorded.clear();
            }
            let mut annotations = json!({REPOSITORY: repository, SECRET: secret_name});
            let mut message = format!("StorageClass {name} now backs up to {repository}");
            for (setting, value) in recorded {
                message += &format!(", {setting}={}", plain(&value));
                annotations[setting] = value.into();
            }
            let metadata = json!({"resourceVersion": class.metadata.resource_version, "annotations": annotations});
            patch(
                &Api::<StorageClass>::all(self.client.clone()),
                name,
                metadata,
            )
            .await?;
            println!("{message}");
        }
        Ok(())
    }

    async fn create(
        &self,
        name: &ObjectName,
        class: &StorageClass,
        backup: &Backup,
        node: &str,
    ) -> Result<PersistentVolumeClaim> {
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some(name.namespace.clone());
        create_missing(&Api::<Namespace>::all(self.client.clone()), &namespace).await?;
        let size = self
            .args
            .size
            .as_ref()
            .map_or_else(|| choice::size(backup), Quantity::canonical);
        let mut modes = backup.access_modes.clone();
        if modes.is_empty() {
            modes.push("ReadWriteOnce".to_owned());
        }
        let mut message = format!(
            "created the claim with {size}, class {} and {}",
            class.metadata.name(),
            modes.join(", ")
        );
        if backup.capacity.is_none() && self.args.size.is_none() {
            message += "; its backup records none of these, so raise the size to what it needs";
        }
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.name = Some(name.name.clone());
        annotate(&mut claim.metadata, RECOVERY_ANNOTATION, STARTED);
        annotate(&mut claim.metadata, SELECTED_NODE, node);
        let spec = claim.spec.get_or_insert_default();
        spec.access_modes = Some(modes);
        spec.storage_class_name.clone_from(&class.metadata.name);
        spec.resources.get_or_insert_default().requests =
            Some([("storage".to_owned(), Amount(size))].into());
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &name.namespace);
        let created = with_timeout(claims.create(&PostParams::default(), &claim)).await?;
        report(name, &message);
        Ok(created)
    }

    async fn list<K: Resource + Codec>(&self) -> Result<Vec<K>> {
        let api = Api::<K>::all(self.client.clone());
        let list = with_timeout(api.list(&ListParams::default())).await?;
        Ok(list.items)
    }
}

async fn create_missing<K: Resource + Codec>(api: &Api<K>, object: &K) -> Result<()> {
    match with_timeout(api.create(&PostParams::default(), object)).await {
        Err(error) if matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.is_already_exists()) => {
            Ok(())
        }
        result => result.map(drop),
    }
}

async fn patch<K: Resource + Codec>(api: &Api<K>, name: &str, metadata: Value) -> Result<K> {
    let patch = json!({"metadata": metadata});
    with_timeout(api.patch(name, &PatchParams::default(), &Patch::Merge(&patch))).await
}

/// Prints each line of `text` after the claim's name, with control characters escaped.
fn report(claim: &ObjectName, text: &str) {
    for line in text.lines() {
        println!("{claim}: {}", plain(line));
    }
}
