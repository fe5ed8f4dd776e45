//! Builds the `helm` command that replaces one of k3s's HelmChart objects, since Caravel has no
//! Helm controller. It does no I/O.

use super::object::Object;

/// Returns the command for a HelmChart. It omits the chart's values, which may be secret, and
/// passes `--reuse-values`, since the installed Helm release already stores them.
pub(super) fn command(chart: &Object) -> String {
    let field_or = |pointer: &str, default: &str| match chart.text(pointer) {
        "" => default.to_owned(),
        given => given.to_owned(),
    };
    let source = match chart.text("/spec/chart") {
        // The chart is embedded in the object, or k3s serves it at a `%{...}` URL. The command gets
        // a placeholder, which the user must replace.
        given if given.is_empty() || given.contains("%{") => "CHART.tgz",
        given => given,
    };
    let mut command = format!(
        "helm upgrade --install {} {}",
        quoted(chart.name()),
        quoted(source)
    );
    for (flag, value) in [
        ("repo", field_or("/spec/repo", "")),
        ("version", field_or("/spec/version", "")),
        (
            "namespace",
            field_or("/spec/targetNamespace", chart.namespace()),
        ),
    ] {
        if !value.is_empty() {
            command += &format!(" --{flag} {}", quoted(&value));
        }
    }
    command + " --reuse-values"
}

fn quoted(word: &str) -> String {
    if word
        .chars()
        .all(|character| character.is_ascii_alphanumeric() || "-_./:+".contains(character))
    {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_names_the_chart_and_is_safe_to_paste() {
        for (spec, expected) in [
            (
                "{chart: db, repo: 'https://charts.example', version: '>=1.2', targetNamespace: data}",
                "db --repo https://charts.example --version '>=1.2' --namespace data",
            ),
            ("{chart: \"a'; b\"}", r"'a'\''; b' --namespace kube-system"),
            ("{chartContent: YQ==}", "CHART.tgz --namespace kube-system"),
        ] {
            let chart = Object::parse(&format!(
                "helmcharts.helm.cattle.io kube-system/a {{spec: {spec}}}"
            ));
            assert_eq!(
                command(&chart),
                format!("helm upgrade --install a {expected} --reuse-values")
            );
        }
    }
}
