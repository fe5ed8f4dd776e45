//! Tests which scheduler configuration files are accepted, and the errors for invalid ones.

use super::*;

fn parse(body: &str) -> Result<Config> {
    Config::parse(&format!("apiVersion: {VERSION}\nkind: {KIND}\n{body}"))
}

#[test]
fn a_file_from_windows_is_read() {
    let config = Config::parse(&format!(
        "\u{feff}apiVersion: {VERSION}\r\nkind: {KIND}\r\nprofiles:\r\n- schedulerName: a\r\n"
    ));
    assert_eq!(config.unwrap().profiles[0].name, "a");
    assert_eq!(parse("").unwrap().profiles[0].name, SCHEDULER);
    assert!(Config::parse("").is_err());
}

#[test]
fn an_extension_point_overrides_multi_point() {
    let text = "profiles:
- plugins:
    multiPoint: {disabled: [{name: NodeAffinity}, {name: DefaultPreemption}, {name: ImageLocality}]}
    score: {disabled: [{name: '*'}], enabled: [{name: NodeAffinity, weight: 7}]}";
    let profile = &parse(text).unwrap().profiles[0];
    let scores: Vec<_> = profile
        .scores
        .iter()
        .map(|(plugin, weight)| (plugin.name, *weight))
        .collect();
    assert_eq!(scores, [("NodeAffinity", 7)]);
    assert!(
        !profile.preempts && !profile.filters_by("NodeAffinity") && profile.filters_by("NodePorts")
    );
}

#[test]
fn the_file_of_a_standalone_kube_scheduler_is_accepted() {
    let text = "{apiVersion: kubescheduler.config.k8s.io/v1, kind: KubeSchedulerConfiguration,
        leaderElection: {leaderElect: false}, clientConnection: {kubeconfig: /etc/kubernetes/scheduler.conf}}";
    assert_eq!(Config::parse(text).unwrap().profiles.len(), 1);
}

#[test]
fn invalid_and_unsupported_fields_are_refused_by_name() {
    // Each line has a file's body, and after `=>` a part of the expected error.
    let cases = "profile: [] => unknown field `profile`
percentageOfNodesToScore: 101 => must be from 0 to 100, not 101
podInitialBackoffSeconds: 11 => podMaxBackoffSeconds: must be from 11
profiles: [{schedulerName: a}, {schedulerName: a}] => appears twice
profiles: [{schedulerName: a}, {}] => profiles[1]: schedulerName: required
profiles: [{plugins: {scor: {}}}] => plugins.scor: unknown extension point
profiles: [{plugins: {score: {enabled: [{name: ImageLocality}]}}}] => \"ImageLocality\" is not supported
profiles: [{plugins: {score: {disabled: [{name: Typo}]}}}] => unknown plugin \"Typo\"
profiles: [{plugins: {bind: {disabled: [{name: '*'}]}}}] => DefaultBinder must stay enabled
profiles: [{plugins: {preScore: {disabled: [{name: '*'}]}}}] => cannot be disabled here alone
profiles: [{pluginConfig: [{name: VolumeBinding, args: {shape: []}}]}] => VolumeBinding: shape: unknown or unsupported
profiles: [{pluginConfig: [{name: NodeAffinity, args: {addedAffinity: {typo: 1}}}]}] => addedAffinity.typo: unknown field
profiles: [{pluginConfig: [{name: NodeResourcesFit, args: {scoringStrategy: {type: Most}}}]}] => scoringStrategy: type: must be
extenders: [{}] => extenders[0]: urlPrefix
extenders: [{bindVerb: a}, {bindVerb: b}] => only one
extenders: [{tlsConfig: {serverName: a}}] => `serverName`
extenders: [{urlPrefix: 'http://a.invalid', prioritizeVerb: p}] => weight: must be from 1
extenders: [{urlPrefix: 'http://a.invalid', httpTimeout: soon}] => httpTimeout
extenders: [{urlPrefix: 'http://a.invalid', enableHTTPS: true}] => need https://";
    for (body, expected) in cases.lines().map(|line| line.split_once(" => ").unwrap()) {
        let error = format!("{:#}", parse(body).unwrap_err());
        assert!(error.contains(expected), "{body}: {error}");
    }
}
