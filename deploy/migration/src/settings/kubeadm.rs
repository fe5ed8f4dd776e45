//! Converts the flags of kubeadm's static pods and of its kubelet into keys of Caravel's
//! configuration file.
//!
//! A flag that kubeadm does not set by itself becomes an entry of `kube-apiserver-arg`,
//! `kubelet-arg` or the like. When Caravel loads its configuration, it either applies such a flag
//! or rejects it by name.

use super::{Mapping, Settings, append, flags, variables, words};
use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use x509_parser::extensions::GeneralName;

/// The flags that have a key of their own in Caravel's configuration, each with that key.
const RENAMED: [(&str, &str); 6] = [
    ("advertise-address", "advertise-address"),
    ("cluster-cidr", "cluster-cidr"),
    ("node-ip", "node-ip"),
    ("secure-port", "https-listen-port"),
    ("service-account-issuer", "service-account-issuer"),
    ("service-cluster-ip-range", "service-cidr"),
];
/// These flags are dropped, because kubeadm sets them only to connect its components to each other.
/// Each entry is a prefix of `NAME=VALUE`.
const WIRING: &str = "allocate-node-cidrs= allow-privileged=true authentication-kubeconfig= authorization-kubeconfig= \
    bind-address=127.0.0.1 client-ca-file= cluster-name= cluster-signing-cert-file= cluster-signing-key-file= container-runtime-endpoint= \
    enable-bootstrap-token-auth= encryption-provider-config etcd- hostname-override= kubeconfig= kubelet-client- \
    kubelet-preferred-address-types= leader-elect= node-labels= pod-infra-container-image= proxy-client- register-with-taints= \
    requestheader- root-ca-file= service-account-key-file= service-account-private-key-file= service-account-signing-key-file= \
    tls-cert-file= tls-private-key-file= use-service-account-credentials=";
/// The flags that are dropped if they have exactly these values, because Caravel behaves that way
/// anyway.
const DEFAULTS: [&str; 4] = [
    "authorization-mode=Node,RBAC",
    "bind-address=0.0.0.0",
    "controllers=*,bootstrapsigner,tokencleaner",
    "enable-admission-plugins=NodeRestriction",
];

/// The contents of the installation's files. The files that only a control-plane node has are empty
/// on a worker.
#[derive(Default)]
pub(crate) struct Files {
    pub api_server: String,
    pub controller_manager: String,
    pub scheduler: String,
    pub serving_certificate: String,
    pub kubelet_config: String,
    /// The environment files whose variables hold the kubelet's flags.
    pub kubelet_variables: String,
}

pub(crate) fn settings(files: &Files) -> Result<Settings> {
    let mut keys = Mapping::new();
    for (component, manifest) in [
        ("kube-apiserver", &files.api_server),
        ("kube-controller-manager", &files.controller_manager),
        ("kube-scheduler", &files.scheduler),
    ] {
        let pod: Value = caravel_yaml::from_str(manifest)
            .with_context(|| format!("parse the manifest of {component}"))?;
        add_flags(&mut keys, component, &command_line(&pod));
    }
    for line in variables(&files.kubelet_variables).values() {
        add_flags(&mut keys, "kubelet", &words(line));
    }
    let kubelet: Value = caravel_yaml::from_str(&files.kubelet_config)
        .context("parse the kubelet's configuration")?;
    // The fields of the kubelet's configuration that are carried over, each with Caravel's key.
    let mut carried = vec![("maxPods", "max-pods")];
    let is_control_plane = !files.api_server.is_empty();
    if is_control_plane {
        carried.push(("clusterDomain", "cluster-domain"));
        let names = subject_alternative_names(&files.serving_certificate);
        append(&mut keys, "tls-san", names.into());
        // kubeadm has no built-in equivalent of these components, so the cluster already has
        // add-ons for them. It keeps those, and Caravel's components are disabled.
        append(
            &mut keys,
            "disable",
            json!(["ingress", "load-balancer", "local-storage"]),
        );
        keys.insert("pod-network".into(), "cni".into());
        keys.insert("disable-network-policy".into(), true.into());
    }
    for (field, key) in carried {
        if let Some(value) = kubelet.get(field) {
            keys.insert(key.to_owned(), value.clone());
        }
    }
    let remedy = "Only maxPods and clusterDomain are carried over. Add your other changes to Caravel's configuration file.";
    Ok(Settings {
        keys,
        omitted: vec![("/var/lib/kubelet/config.yaml".to_owned(), remedy)],
        ..Settings::default()
    })
}

/// The `command` and the `args` of a static pod's first container.
fn command_line(pod: &Value) -> Vec<String> {
    let container = &pod["spec"]["containers"][0];
    let mut arguments = Vec::new();
    for field in ["command", "args"] {
        if let Some(items) = container[field].as_array() {
            arguments.extend(items.iter().filter_map(Value::as_str).map(str::to_owned));
        }
    }
    arguments
}

fn add_flags(keys: &mut Mapping, component: &str, arguments: &[String]) {
    for (name, value) in flags(arguments) {
        let flag = format!("{name}={value}");
        match RENAMED.iter().find(|(renamed, _)| *renamed == name) {
            // This flag may be repeated, and all of its values are kept.
            Some((_, key)) if *key == "service-account-issuer" => append(keys, key, value.into()),
            // The first value wins, so that the API server's `secure-port` is not replaced by the
            // controller manager's.
            Some((_, key)) => {
                keys.entry(*key).or_insert(value.into());
            }
            None if is_dropped(&flag) => {}
            None => append(keys, &format!("{component}-arg"), flag.into()),
        }
    }
}

/// `flag` has the form `NAME=VALUE`.
fn is_dropped(flag: &str) -> bool {
    let is_wiring = WIRING
        .split_whitespace()
        .any(|prefix| flag.starts_with(prefix));
    is_wiring || DEFAULTS.contains(&flag)
}

/// The DNS names and IP addresses of the first certificate in `pem`.
fn subject_alternative_names(pem: &str) -> Vec<String> {
    let chain = caravel_auth::certificate::parse_pem(pem);
    let Some(der) = chain.first() else {
        return Vec::new();
    };
    let Ok((_, leaf)) = x509_parser::parse_x509_certificate(der) else {
        return Vec::new();
    };
    let Ok(Some(extension)) = leaf.subject_alternative_name() else {
        return Vec::new();
    };
    let names = extension.value.general_names.iter();
    names.filter_map(dns_name_or_address).collect()
}

fn dns_name_or_address(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(dns_name) => Some((*dns_name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(std::net::IpAddr::from);
            let v6 = <[u8; 16]>::try_from(*bytes).map(std::net::IpAddr::from);
            v4.or(v6).ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_flags_that_the_user_chose_are_carried_over() {
        let pod = |flags: &str| format!("spec: {{containers: [{{command: [program, {flags}]}}]}}");
        let authority = caravel_auth::Authority::create("https://a").unwrap();
        let issued = authority.issue_server(&["api.example".into()], &[[192, 0, 2, 1].into()]);
        let files = Files {
            api_server: pod(
                "'--authorization-mode=Node,RBAC,Webhook', --etcd-servers=a, --secure-port=8443, --enable-admission-plugins=NodeRestriction",
            ),
            controller_manager: pod(
                "--cluster-cidr=10.244.0.0/16, --bind-address=127.0.0.1, --secure-port=1",
            ),
            scheduler: pod("--leader-elect=true"),
            serving_certificate: issued.unwrap().cert_pem,
            kubelet_config: "clusterDomain: example\nmaxPods: 50".into(),
            kubelet_variables:
                "KUBELET_KUBEADM_ARGS=\"--hostname-override=a --node-ip=192.0.2.1 --v=2\"".into(),
        };
        let expected = json!({
            "cluster-cidr": "10.244.0.0/16", "cluster-domain": "example", "https-listen-port": "8443", "tls-san": ["api.example", "192.0.2.1"],
            "kube-apiserver-arg": ["authorization-mode=Node,RBAC,Webhook"], "kubelet-arg": ["v=2"], "max-pods": 50, "node-ip": "192.0.2.1",
            "disable": ["ingress", "load-balancer", "local-storage"], "disable-network-policy": true, "pod-network": "cni",
        });
        assert_eq!(Value::from(settings(&files).unwrap().keys), expected);
        assert!(settings(&Files::default()).unwrap().keys.is_empty());
    }
}
