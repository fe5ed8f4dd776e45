//! Tests the health checks (`diagnose`) and the prediction of machine failures (`predict`),
//! including their permission checks and limits. The *viewer* is the user who requests a report.
//!
//! Most tests run the cases of `cases.txt` or `failure/cases.txt`. A case is a paragraph. A line
//! that starts with a capital letter is an object, such as `Pod done status: {phase: Succeeded}`.
//! The other lines are:
//!
//! - `= TEXT`: the start of the next expected result.
//! - `> TEXT`: a part of an expected remedy.
//! - `in NAMESPACE`: limits the report to a namespace.
//! - `forbid RESOURCE`: the viewer may not list this resource.
//! - `voters ...`: the voting members of the Raft cluster.
//! - `overdue`: there is no time left to simulate scheduling.
//! - `let $NAME = TEXT`: defines a macro.

use crate::failure::{Question, Voter, predict};
use crate::{BuiltIns, Certificate, Finding, Report, Request, diagnose};
use caravel_api::{Encoded, KINDS, Key, ObjectName};
use caravel_scheduler::cache::deadline::Deadline;
use caravel_store::Snapshot;
use jiff::Timestamp;
use serde_json::{Value, json};

const CASES: &str = include_str!("cases.txt");
const NOW: i64 = 1_800_000_000;
const GROUP: &str = "gateway.networking.k8s.io";

fn ago(seconds: i64) -> String {
    Timestamp::from_second(NOW - seconds).unwrap().to_string()
}

/// Replaces each `@SECONDS` by the quoted timestamp of that many seconds ago.
fn expand_times(line: &str) -> String {
    let mut parts = line.split('@');
    let mut expanded = parts.next().unwrap().to_owned();
    for part in parts {
        let digits = part.bytes().take_while(u8::is_ascii_digit).count();
        let (seconds, rest) = part.split_at(digits);
        expanded += &format!("{:?}{rest}", ago(seconds.parse().unwrap()));
    }
    expanded
}

/// Whether there is one result for each expected prefix, and each starts with its prefix.
fn has_prefixes(found: &[String], prefixes: &[&str]) -> bool {
    found.len() == prefixes.len()
        && std::iter::zip(found, prefixes).all(|(result, prefix)| result.starts_with(*prefix))
}

/// Parses `KIND [NAMESPACE/]NAME FIELDS`. The fields are YAML, in which `@9` stands for the time 9
/// seconds ago.
fn object(line: &str) -> (Key, Encoded) {
    let line = expand_times(line);
    let mut words = line.splitn(3, ' ');
    let kind = words.next().unwrap();
    let name = words.next().unwrap();
    let (namespace, name) = name.split_once('/').unwrap_or(("ns", name));
    let yaml = format!("{{{}}}", words.next().unwrap_or_default());
    let mut value: Value = caravel_yaml::from_str(&yaml).expect(&line);
    let built_in = KINDS
        .iter()
        .find(|resource| resource.kind.as_str() == kind && resource.is_storage_version());
    // By default, an object is an hour old, is in the namespace `ns`, and has its name as its UID.
    let metadata = &mut value["metadata"];
    metadata["name"] = json!(name);
    metadata["uid"] = json!(name);
    if built_in.is_none_or(|resource| resource.is_namespaced()) {
        metadata["namespace"] = json!(namespace);
    }
    if metadata["creationTimestamp"].is_null() {
        metadata["creationTimestamp"] = json!(ago(3600));
    }
    // A kind that is not built in is stored as a custom resource of the Gateway API.
    let custom = || {
        Key::from(format!(
            "/registry/{GROUP}/{}s/{namespace}/{name}",
            kind.to_lowercase()
        ))
    };
    (
        built_in.map_or_else(custom, |resource| resource.key(namespace, name)),
        Encoded::new(value.to_string()).unwrap(),
    )
}

/// Runs the health checks. `forbidden` is the resource that the viewer may not list, or `*` for
/// all.
fn report(
    snapshot: &Snapshot,
    namespace: Option<&str>,
    forbidden: &str,
    certificates: &[Certificate],
) -> Report {
    let request = Request {
        namespace,
        now: Timestamp::from_second(NOW).unwrap(),
        may_list: &|kind| forbidden != "*" && kind.group_resource() != forbidden,
        is_overdue: &|| false,
        certificates,
        failing_services: &[ObjectName::new("ns", "failing")].into(),
        built_ins: BuiltIns::ALL,
    };
    diagnose(snapshot, &request)
}

/// Formats a finding as the `= TEXT` lines of a case spell it.
fn format_finding(
    Finding {
        severity,
        about,
        reason,
        extent,
        cause,
        fix,
    }: &Finding,
) -> String {
    let fix = json!(fix);
    let fix = format!("{} {}", fix["action"], fix["to"]["name"]).replace('"', "");
    format!(
        "{severity:?} {} {} {reason} ({extent}) {cause} > {fix}",
        about.kind, about.name
    )
}

/// Each case's text, with its macros expanded, and its objects.
fn cases(source: &str) -> Vec<(String, Snapshot)> {
    // The last macro is expanded first, because a macro may use those that are defined before it.
    let macros = source
        .lines()
        .rev()
        .filter_map(|line| line.strip_prefix("let ")?.split_once(" = "));
    let text = macros.fold(source.to_owned(), |text, (name, value)| {
        text.replace(name, value)
    });
    // The first paragraph has the macros, and is not a case.
    let cases = text.split("\n\n").skip(1).map(|case| {
        let objects = case
            .lines()
            .filter(|line| line.starts_with(char::is_uppercase));
        (case.to_owned(), Snapshot::detached(objects.map(object)))
    });
    cases.collect()
}

#[test]
fn lasting_faults_are_reported_and_transient_ones_are_not() {
    let mut mismatches = String::new();
    for (case, snapshot) in cases(CASES) {
        let option = |name: &str| case.lines().find_map(|line| line.strip_prefix(name));
        let report = report(
            &snapshot,
            option("in "),
            option("forbid ").unwrap_or_default(),
            &[],
        );
        let found = Vec::from_iter(
            report
                .findings
                .iter()
                .map(format_finding)
                .chain(report.incomplete),
        );
        let expected = Vec::from_iter(case.lines().filter_map(|line| line.strip_prefix("= ")));
        if !has_prefixes(&found, &expected) {
            mismatches += &format!("{}\n{found:#?}\n", case.lines().next().unwrap());
        }
    }
    assert!(mismatches.is_empty(), "{mismatches}");
}

#[test]
fn a_report_does_not_depend_on_objects_that_the_viewer_may_not_list() {
    let empty = Snapshot::detached([]);
    for (case, snapshot) in cases(CASES) {
        // A viewer who may list nothing, or who sees only an empty namespace, learns nothing.
        for (namespace, forbidden) in [(None, "*"), (Some("unrelated"), "nodes")] {
            let report = report(&snapshot, namespace, forbidden, &[]);
            assert_eq!(
                (report.findings.len(), report.objects, report.in_progress),
                (0, 0, 0),
                "{case}"
            );
        }
        // With one resource forbidden, the report must be the same as if its objects did not exist.
        for resource in [
            "events",
            "pods",
            "services",
            "secrets",
            "nodes",
            "deployments.apps",
        ] {
            let is_visible = |key: &Key| {
                caravel_api::kinds::by_key(key).is_none_or(|kind| kind.group_resource() != resource)
            };
            let objects = case
                .lines()
                .filter(|line| line.starts_with(char::is_uppercase))
                .map(object);
            let visible = Snapshot::detached(objects.filter(|(key, _)| is_visible(key)));
            assert_eq!(
                json!(report(&snapshot, None, resource, &[])),
                json!(report(&visible, None, resource, &[])),
                "{resource}: {case}"
            );
            // The report must name the missing permission even if the resource has no objects.
            assert!(
                report(&empty, None, resource, &[])
                    .forbidden
                    .contains(resource)
            );
        }
    }
}

#[test]
fn nothing_is_reported_for_a_disabled_component() {
    let cases = cases(CASES).into_iter();
    let mut cases = cases
        .filter(|(case, _)| case.starts_with("# Built in:"))
        .peekable();
    assert!(cases.peek().is_some());
    for (case, snapshot) in cases {
        let request = Request {
            namespace: None,
            now: Timestamp::from_second(NOW).unwrap(),
            may_list: &|_| true,
            is_overdue: &|| false,
            certificates: &[],
            failing_services: &[].into(),
            built_ins: BuiltIns {
                dns: false,
                ingress: false,
                load_balancer: false,
                local_storage: false,
            },
        };
        assert!(diagnose(&snapshot, &request).findings.is_empty(), "{case}");
    }
}

#[test]
fn one_namespace_cannot_hide_the_findings_of_others() {
    let failed = |name: String, bytes: usize| {
        object(&format!(
            "Pod {name} status: {{phase: Failed, message: {}}}",
            "x".repeat(bytes)
        ))
    };
    // The namespace `many` has 600 failed pods. The namespace `large` has 33 MiB of pods, of which
    // only 32 MiB are scanned.
    let many = (0..600).map(|index| failed(format!("many/p{index}"), 1000));
    let (_, large) = failed("large/p".to_owned(), 1 << 20);
    let large = (0..33).map(|index| {
        (
            Key::from(format!("/registry/core/pods/large/p{index}")),
            large.clone(),
        )
    });
    let snapshot = Snapshot::detached(many.chain(large).chain([failed("quiet/p".to_owned(), 1)]));
    let all = report(&snapshot, None, "", &[]);
    // A cluster-wide report has at most 50 findings per namespace, so 550 of `many` are omitted.
    // `quiet` has one finding. So has `large`, because its pods are copies with the same name.
    assert_eq!((all.findings.len(), all.omitted), (52, 550));
    assert_eq!(all.findings[51].about.namespace, "quiet");
    // The pods' messages of 1000 bytes and more have been shortened.
    assert!(all.findings.iter().all(|finding| finding.cause.len() < 700));
    assert_eq!(
        Vec::from_iter(all.incomplete),
        ["namespace large has too many objects"]
    );
    // A report of `many` alone is limited to 500 findings.
    assert_eq!(report(&snapshot, Some("many"), "", &[]).omitted, 100);
}

#[test]
fn a_certificate_is_reported_when_its_renewal_is_overdue() {
    let snapshot = Snapshot::detached([object("Secret tls")]);
    let expiring = Some("CertificateExpiring");
    // A certificate is reported once it is both within 30 days of its expiry and in the last fifth
    // of its lifetime. Columns: the lifetime and the time until the expiry, both in days, and the
    // expected reason.
    for (lifetime, left, expected) in [
        (90, 29, None),
        (90, 17, expiring),
        (3650, 31, None),
        (3650, 29, expiring),
        (6, 2, None),
        (90, -1, Some("CertificateExpired")),
    ] {
        let not_after = NOW + left * 86_400;
        let certificates = [Certificate {
            secret: ObjectName::new("ns", "tls"),
            not_before: not_after - lifetime * 86_400,
            not_after,
        }];
        let findings = report(&snapshot, None, "", &certificates).findings;
        assert_eq!(
            findings.first().map(|finding| finding.reason.as_str()),
            expected
        );
        assert!(
            report(&snapshot, None, "secrets", &certificates)
                .findings
                .is_empty()
        );
    }
}

#[test]
fn the_impact_of_a_machine_failure_is_predicted() {
    let mut mismatches = String::new();
    for (case, snapshot) in cases(include_str!("failure/cases.txt")) {
        let lines = |prefix: &'static str| {
            case.lines()
                .filter_map(move |line| line.strip_prefix(prefix))
        };
        // Each voter is `NAME=ADDRESS`, followed by `!` if it is unreachable.
        let voters = lines("voters ")
            .flat_map(str::split_whitespace)
            .map(|word| {
                let (name, address) = word.split_once('=').unwrap();
                Voter {
                    name: name.into(),
                    address: address.into(),
                    is_reachable: !word.ends_with('!'),
                }
            });
        let request = Request {
            namespace: None,
            now: Timestamp::from_second(NOW).unwrap(),
            may_list: &|kind| lines("forbid ").all(|forbidden| forbidden != kind.group_resource()),
            is_overdue: &|| false,
            certificates: &[],
            failing_services: &[].into(),
            built_ins: BuiltIns::ALL,
        };
        let question = Question {
            machine: None,
            voters: &Vec::from_iter(voters),
            scheduler: &caravel_scheduler::Config::default(),
            deadline: Deadline(lines("overdue").next().map(|_| std::time::Instant::now())),
        };
        let report = predict(&snapshot, &request, &question);
        let impacts = report.machines.iter().flat_map(|machine| {
            machine.impacts.iter().map(|impact| {
                format!(
                    "{} {:?} {}: {} > {}",
                    machine.name, impact.outcome, impact.about.name, impact.detail, impact.remedy
                )
            })
        });
        let found = Vec::from_iter(impacts.chain(report.incomplete));
        let expected = Vec::from_iter(lines("= "));
        let has_remedies = lines("> ").all(|remedy| found.concat().contains(remedy));
        if !has_prefixes(&found, &expected) || !has_remedies {
            mismatches += &format!("{}\n{found:#?}\n", case.lines().next().unwrap());
        }
        // If the request's own deadline has passed, no machine is reported, and the report says so.
        let overdue = predict(
            &snapshot,
            &Request {
                is_overdue: &|| true,
                ..request
            },
            &question,
        );
        assert!(
            overdue.machines.is_empty() && !overdue.incomplete.is_empty(),
            "{case}"
        );
    }
    assert!(mismatches.is_empty(), "{mismatches}");
}
