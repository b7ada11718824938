//! Checks that users build what we test. `cargo install` uses the `release` profile, so that
//! profile must have the right settings. Applications that embed a server ignore our `Cargo.lock`,
//! so `Cargo.toml` must pin openraft.

use std::process::Command;

use serde_json::Value;

/// Runs a Cargo command that prints JSON and builds nothing.
fn cargo(line: &str) -> Value {
    let mut cargo = Command::new(env!("CARGO"));
    // Only the unstable `--unit-graph` prints the settings of each crate. `RUSTC_BOOTSTRAP` enables
    // it on stable Cargo.
    cargo.args(line.split(' ')).args(["--offline", "--locked"]).env("RUSTC_BOOTSTRAP", "1");
    let output = cargo.current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("Cargo starts");
    assert!(output.status.success(), "cargo {line}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("JSON")
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().expect("an array").iter()
}

#[test]
fn the_server_pins_each_openraft_crate() {
    let lock: Value = toml::from_str(include_str!("../../Cargo.lock")).expect("TOML");
    let is_openraft = |package: &&Value| {
        package["name"].as_str().is_some_and(|name| name.starts_with("openraft"))
    };
    let tested: Vec<&Value> = items(&lock["package"]).filter(is_openraft).collect();
    assert!(!tested.is_empty());
    let workspace = cargo("metadata --no-deps --format-version=1");
    let server = items(&workspace["packages"]).find(|package| package["name"] == "raftlock-server");
    let dependencies = &server.expect("a member of the workspace")["dependencies"];
    for package in tested {
        let exact = format!("={}", package["version"].as_str().expect("a version"));
        let is_pin = |dependency: &Value| {
            let always_applies = dependency["kind"].is_null() && dependency["optional"] == false;
            always_applies && dependency["name"] == package["name"] && dependency["req"] == exact
        };
        assert!(
            items(dependencies).any(is_pin),
            "server/Cargo.toml must require {} {exact}",
            package["name"]
        );
    }
}

/// Cargo ignores a `[patch]` in a dependency, so applications that embed a server would run other
/// code than we test.
#[test]
fn no_dependency_is_a_prerelease_or_patched() {
    let lock: Value = toml::from_str(include_str!("../../Cargo.lock")).expect("TOML");
    let is_prerelease = |package: &&Value| {
        let version = package["version"].as_str().expect("a version");
        version.split('+').next().is_some_and(|without_build| without_build.contains('-'))
    };
    assert_eq!(items(&lock["package"]).find(is_prerelease), None);
    let workspace: Value = toml::from_str(include_str!("../../Cargo.toml")).expect("TOML");
    assert_eq!(workspace.get("patch"), None);
}

/// A failed debug assertion in openraft aborts the server, so production builds must disable these
/// assertions. The simulation enables them to find bugs.
#[test]
#[ignore = "uses an unstable feature of Cargo; `.ci/run publishable` runs it"]
fn only_the_simulation_has_debug_assertions() {
    let with_assertions = |profile: &str| {
        let graph = cargo(&format!("build --profile {profile} -Zunstable-options --unit-graph"));
        let checked =
            items(&graph["units"]).filter(|unit| unit["profile"]["debug_assertions"] == true);
        let mut names: Vec<String> = checked
            .map(|unit| unit["target"]["name"].as_str().expect("a name").to_owned())
            .collect();
        names.sort();
        names
    };
    for profile in ["release", "dist"] {
        assert_eq!(with_assertions(profile), [""; 0], "in the profile {profile}");
    }
    assert_eq!(with_assertions("sim"), ["openraft", "raftlock", "validit"]);
}
