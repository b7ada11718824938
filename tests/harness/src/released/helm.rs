//! Checks that the Helm chart still accepts the previous release's values, with the same defaults.
//! Does not need Helm.
//!
//! The test describes the chart as lines of text, one per fact. Every recorded line must still
//! be present.

use serde_json::Value;

use super::{compat_dir, keeps};

#[test]
fn the_helm_values_are_backward_compatible() {
    let read = |file| {
        std::fs::read_to_string(compat_dir().join("../../deploy/helm").join(file)).expect("a file")
    };
    let mut lines = defaults(&read("values.yaml"));
    accepted("", &serde_json::from_str(&read("values.schema.json")).expect("JSON"), &mut lines);
    keeps("helm-values", lines);
}

/// Adds a line for each type and enumerated value that the schema accepts at `path` and below, and
/// for each optional key.
fn accepted(path: &str, schema: &Value, lines: &mut Vec<String>) {
    let each = |key: &str| match &schema[key] {
        Value::Null => Vec::new(),
        Value::Array(all) => all.clone(),
        one => vec![one.clone()],
    };
    lines.extend(each("type").iter().map(|kind| format!("values{path} accepts the type {kind}")));
    lines.extend(each("enum").iter().map(|value| format!("values{path} accepts {value}")));
    for (key, property) in schema["properties"].as_object().into_iter().flatten() {
        if !each("required").contains(&key.as_str().into()) {
            lines.push(format!("values{path}.{key} is optional"));
        }
        accepted(&format!("{path}.{key}"), property, lines);
    }
    for (key, step) in [("items", "[]"), ("additionalProperties", ".*")] {
        if schema[key].is_object() {
            accepted(&format!("{path}{step}"), &schema[key], lines);
        }
    }
}

/// Returns a line for each default. Parses only the YAML that `values.yaml` uses: `key: value`
/// lines, nested by two spaces.
fn defaults(yaml: &str) -> Vec<String> {
    let (mut path, mut lines) = (Vec::new(), Vec::new());
    for line in yaml.lines().filter(|line| !line.trim().is_empty() && !line.trim().starts_with('#'))
    {
        let (key, value) =
            line.split_once(':').unwrap_or_else(|| panic!("expected `key: value`, got {line:?}"));
        path.truncate((key.len() - key.trim_start().len()) / 2);
        path.push(key.trim());
        if !value.trim().is_empty() {
            lines.push(format!("values.{} defaults to {}", path.join("."), value.trim()));
        }
    }
    lines
}
