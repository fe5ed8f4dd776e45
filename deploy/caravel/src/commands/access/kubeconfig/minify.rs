//! Reduces a kubeconfig to its current context, so that passing it on reveals no other credentials.

use serde_json::Value;

/// Removes the other contexts, clusters and users. If there are none, `text` is returned unchanged.
pub fn minify(text: String) -> anyhow::Result<String> {
    let whole: Value = caravel_yaml::from_str(&text)?;
    let current = &whole["current-context"];
    let mut contexts = whole["contexts"].as_array().into_iter().flatten();
    let context = match current.as_str() {
        None | Some("") => contexts.next(),
        Some(_) => contexts.find(|context| context["name"] == *current),
    };
    let Some(context) = context else {
        return Ok(text);
    };
    let mut minified = whole.clone();
    for (list, name) in [
        ("contexts", &context["name"]),
        ("clusters", &context["context"]["cluster"]),
        ("users", &context["context"]["user"]),
    ] {
        if let Some(Value::Array(entries)) = minified.get_mut(list) {
            entries.retain(|entry| entry["name"] == *name);
        }
    }
    if minified == whole {
        return Ok(text);
    }
    Ok(caravel_yaml::to_string(&minified))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_current_context_remains() {
        let single = "current-context: a # mine\ncontexts: [{name: a, context: {cluster: c, user: dev}}]\nclusters: [{name: c}]\nusers: [{name: dev}]\n";
        assert_eq!(minify(single.to_owned()).unwrap(), single);
        let several = single.replace(": [", ": [{name: admin}, ");
        let parse = |text: &str| caravel_yaml::from_str::<Value>(text).unwrap();
        assert_eq!(parse(&minify(several).unwrap()), parse(single));
    }
}
