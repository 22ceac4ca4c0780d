//! `cargo xtask deps`: checks the dependency rules.
//!
//! The order of the members in the root manifest defines the layers. Some third-party crates are
//! also restricted to one member, or banned.

mod graph;
mod library;

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, bail};

use self::graph::{Graph, Kind};
use crate::process;

/// No shipped program may contain these crates.
const DEVELOPMENT_ONLY: [&str; 8] = [
    "nbd-testkit",
    "nbd-codegen",
    "nbd-system",
    "nbd-sim",
    "nbd-sim-os",
    "nbd-sim-services",
    "cinderblock-benches",
    "xtask",
];

/// Crates without a runtime, transport or command line, so that tests and simulations can run them
/// unchanged. Their errors are typed, because callers must distinguish failures.
pub(crate) const PURE: [&str; 10] = [
    "nbd-access",
    "nbd-proto",
    "nbd-model",
    "nbd-log",
    "nbd-store",
    "nbd-consensus",
    "nbd-shard",
    "nbd-session",
    "nbd-relay",
    "nbd-placement",
];

/// [`PURE`] crates must not depend on these crates, not even indirectly.
const IMPURE: [&str; 4] = ["tokio", "tonic", "axum", "clap"];

/// [`PURE`] crates must not depend on this crate directly. Their dependencies may, as slog does.
const UNTYPED_ERRORS: &str = "anyhow";

/// Crates that only one member may depend on: (crate, member, reason).
const RESTRICTED: [(&str, &str, &str); 7] = [
    ("lettre", "nbd-notify", "its errors quote the server, which one crate keeps from users"),
    ("rustls", "nbd-tls", "one crate decides how peers are verified"),
    ("tokio-rustls", "nbd-tls", "its streams ignore revocations; use nbd_tls::Stream"),
    ("rcgen", "nbd-ca", "one crate signs certificates, and records them for revocation"),
    ("raft", "nbd-consensus", "one crate handles the pitfalls of raft-rs"),
    ("slog", "nbd-consensus", "only raft logs through it; everything else uses tracing"),
    ("protobuf", "nbd-consensus", "version 2 has RUSTSEC-2024-0437 and stays behind raft"),
];

/// Pairs of members that must not depend on each other, although the layers would allow it.
/// Consensus and storage share only (index, term, bytes), and a front end contains no replica.
/// The data path of a node knows nothing of its management.
const INDEPENDENT_PAIRS: [(&str, &str); 7] = [
    ("nbd-consensus", "nbd-store"),
    ("nbd-consensus", "nbd-log"),
    ("nbd-front", "nbd-consensus"),
    ("nbd-front", "nbd-shard"),
    ("nbd-replica-core", "nbd-api"),
    ("nbd-replica-core", "nbd-map"),
    ("nbd-replica-core", "nbd-placement"),
];

/// Members that store nothing. They get commands, ids and limits from `nbd-model`.
const DISKLESS: [&str; 6] =
    ["nbd-session", "nbd-relay", "nbd-front", "nbd-copy", "nbd-lb", "nbd-control"];

/// The disk engine, which [`DISKLESS`] members must not link, not even through another crate.
const DISK_ENGINE: [&str; 2] = ["nbd-store", "nbd-log"];

/// The feature that lets simulation tests enable planted faults.
const FAULTS_FEATURE: &str = "planted-faults";

/// Crates that not even a build script may use, with the reason.
const BANNED: [(&str, &str); 2] = [
    ("aws-lc-sys", "it needs cmake and a C compiler: give rustls the `ring` feature"),
    ("openssl-sys", "it needs a system library: use rustls"),
];

/// Checks the workspace under `root`.
///
/// # Errors
/// A rule is broken, or cargo fails. All broken rules are printed.
pub(crate) fn check(root: &Path) -> anyhow::Result<()> {
    let graph = Graph::parse(&metadata(root)?).context("read cargo metadata")?;
    let mut broken = broken_rules(&graph);
    broken.extend(planted_faults(&normal_features(root)?));
    broken.extend(library::broken_by_sources(root)?);
    for rule in &broken {
        println!("{rule}");
    }
    if !broken.is_empty() {
        bail!("deps: {} broken rules", broken.len());
    }
    println!("deps: {} members, {} packages", graph.members.len(), graph.package_count());
    Ok(())
}

fn metadata(root: &Path) -> anyhow::Result<serde_json::Value> {
    let mut command = process::cargo(root);
    command.args(["metadata", "--format-version", "1", "--locked"]);
    // Without the filter, cargo also downloads the dependencies of other platforms.
    command.arg("--filter-platform").arg(process::host()?);
    let mut metadata = serde_json::from_slice(&process::output(&mut command)?)?;
    let manifest = std::fs::read_to_string(root.join("Cargo.toml")).context("read Cargo.toml")?;
    order_members(&mut metadata, &manifest);
    Ok(metadata)
}

/// Lists each package of a normal build with its features. `cargo metadata` cannot, because it adds
/// the features that dev-dependencies enable.
fn normal_features(root: &Path) -> anyhow::Result<String> {
    let mut command = process::cargo(root);
    command.args(["tree", "--locked", "--workspace", "--edges=normal,build", "--prefix=none"]);
    let output = process::output(command.arg("--format={p} {f}"))?;
    String::from_utf8(output).context("read the output of cargo tree")
}

/// Returns a broken rule for each package of [`normal_features`] that can plant faults.
fn planted_faults(features: &str) -> BTreeSet<String> {
    let lines =
        features.lines().filter(|line| line.split([' ', ',']).any(|it| it == FAULTS_FEATURE));
    let packages = lines.filter_map(|line| line.split(' ').next());
    packages
        .map(|name| format!("{name} has the feature {FAULTS_FEATURE}: only tests may enable it"))
        .collect()
}

/// Sorts the members as in the root manifest. cargo's order differs: it lists the dependencies and
/// dev-dependencies of a member before the next member.
fn order_members(metadata: &mut serde_json::Value, manifest: &str) {
    let position = |id: &serde_json::Value| {
        let path = id.as_str()?.split('#').next()?;
        let directory = path.rsplit('/').next()?;
        manifest
            .find(&format!("/{directory}\""))
            .or_else(|| manifest.find(&format!("\"{directory}\"")))
    };
    if let Some(members) = metadata["workspace_members"].as_array_mut() {
        members.sort_by_key(position);
    }
}

fn broken_rules(graph: &Graph) -> Vec<String> {
    let mut broken = Vec::new();
    for (position, member) in graph.members.iter().enumerate() {
        for (name, kind) in graph.direct(member) {
            if let Some(rule) = member_rule(graph, position, name, kind) {
                broken.push(format!("{member} depends on {name}: {rule}"));
            }
            for (restricted, owner, reason) in RESTRICTED {
                if name == restricted && member != owner {
                    broken.push(format!("{member} depends on {name}: only {owner} may; {reason}"));
                }
            }
        }
    }
    for pure in PURE {
        if graph.direct(pure).any(|(name, kind)| name == UNTYPED_ERRORS && kind == Kind::Normal) {
            broken.push(format!("{pure} depends on {UNTYPED_ERRORS}: use typed errors"));
        }
        for (impure, path) in graph.reach(pure, &IMPURE) {
            let reason = "this crate has no runtime, transport or command line";
            broken.push(format!("{pure} reaches {impure} ({}): {reason}", path.join(" -> ")));
        }
    }
    for member in DISKLESS {
        for (engine, path) in graph.reach(member, &DISK_ENGINE) {
            let path = path.join(" -> ");
            broken.push(format!("{member} links {engine} ({path}): use the types of nbd-model"));
        }
    }
    broken.extend(library::broken_by_dependencies(graph));
    for (banned, reason) in BANNED {
        if graph.contains(banned) {
            broken.push(format!("{banned} is a banned dependency: {reason}"));
        }
    }
    broken
}

/// Returns the rule, if any, that forbids the member at `position` to depend on `name`.
fn member_rule(graph: &Graph, position: usize, name: &str, kind: Kind) -> Option<&'static str> {
    let member = graph.members[position].as_str();
    if INDEPENDENT_PAIRS.contains(&(member, name)) || INDEPENDENT_PAIRS.contains(&(name, member)) {
        return Some("these crates must stay independent, even in tests");
    }
    // Dev-dependencies are exempt from the layer order.
    if kind == Kind::Development {
        return None;
    }
    if DEVELOPMENT_ONLY.contains(&name) && !DEVELOPMENT_ONLY.contains(&member) {
        return Some("it is for development only; make it a dev-dependency");
    }
    if member == "xtask" && graph.members.iter().any(|other| other == name) {
        return Some("each command would wait for its build; start a program instead");
    }
    let below = graph.members[position..].iter().any(|other| other == name);
    below.then_some("a crate depends only on members listed before it in the root Cargo.toml")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A package's name, and the names and kinds of its dependencies.
    type Package<'a> = (&'a str, &'a [(&'a str, Option<&'a str>)]);

    #[test]
    fn members_are_in_the_order_of_the_manifest() {
        let id = |path: &str| format!("path+file:///home/x/{path}#0.1.0");
        let ids = [id("crates/c"), id("crates/a"), id("b")];
        let mut metadata = serde_json::json!({ "workspace_members": ids });
        order_members(&mut metadata, r#"members = ["crates/a", "b", "crates/c"]"#);
        assert_eq!(metadata["workspace_members"], serde_json::json!([ids[1], ids[2], ids[0]]));
    }

    // Cargo passes the levels of single packages from `release` on to `dist`.
    #[test]
    fn shipped_programs_are_stripped_and_fully_optimized_for_requests() {
        let manifest: toml::Table = include_str!("../../Cargo.toml").parse().unwrap();
        let (release, dist) = (&manifest["profile"]["release"], &manifest["profile"]["dist"]);
        let full = toml::Value::Integer(3);
        assert_eq!(dist["lto"].as_str(), Some("fat"));
        assert_eq!(dist["package"]["nbdctl"]["opt-level"], full);
        assert_eq!(dist["package"]["nbd-copy"]["opt-level"], full);
        assert_eq!(dist["package"]["nbdctl"]["strip"].as_str(), Some("symbols"));
        let packages = [release, dist].map(|profile| profile["package"].as_table().unwrap());
        for name in packages.into_iter().flat_map(toml::Table::keys) {
            let [first, shipped] = packages.map(|it| it.get(name)?.get("opt-level"));
            let level = shipped.or(first).unwrap_or(&full);
            let replaces_zero = first == Some(&0.into()) && level == &release["opt-level"];
            assert!(level == &full || replaces_zero, "{name}");
        }
    }

    #[test]
    fn no_request_passes_through_an_unoptimized_package_of_the_release_build() {
        let manifest: toml::Table = include_str!("../../Cargo.toml").parse().unwrap();
        let packages = manifest["profile"]["release"]["package"].as_table().unwrap();
        let unoptimized = packages.iter().filter(|it| it.1.get("opt-level") == Some(&0.into()));
        let unoptimized = Vec::from_iter(unoptimized.map(|(name, _)| name.as_str()));
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let graph = Graph::parse(&super::metadata(root).unwrap()).unwrap();
        for member in
            ["nbd-replica", "nbd-lb", "nbd-balance", "nbd-socket", "nbd-attach", "nbd-copy"]
        {
            assert!(graph.members.iter().any(|it| it == member), "{member} is no member");
            assert_eq!(graph.reach(member, &unoptimized), [], "{member}");
        }
    }

    /// Builds cargo metadata in which the first `members` packages are workspace members.
    fn metadata(members: usize, packages: &[Package<'_>]) -> Value {
        let id = |name: &str| format!("registry+x#{name}@1.0.0");
        let ids: Vec<String> = packages.iter().map(|(name, _)| id(name)).collect();
        let list: Vec<Value> =
            packages.iter().map(|(name, _)| json!({"id": id(name), "name": name})).collect();
        let node = |(name, dependencies): &Package<'_>| {
            let dependency = |(name, kind): &(&str, Option<&str>)| {
                let kinds = json!([{"kind": kind, "target": null}]);
                json!({"name": name.replace('-', "_"), "pkg": id(name), "dep_kinds": kinds})
            };
            let dependencies: Vec<Value> = dependencies.iter().map(dependency).collect();
            json!({"id": id(name), "deps": dependencies, "features": []})
        };
        let nodes: Vec<Value> = packages.iter().map(node).collect();
        json!({
            "packages": list,
            "workspace_members": ids[..members],
            "resolve": {"nodes": nodes},
        })
    }

    fn broken(members: usize, packages: &[Package<'_>]) -> Vec<String> {
        broken_rules(&Graph::parse(&metadata(members, packages)).unwrap())
    }

    #[test]
    fn a_valid_workspace_passes() {
        let found = broken(
            3,
            &[
                ("nbd-model", &[("xxhash-rust", None), ("nbd-testkit", Some("dev"))]),
                ("nbd-consensus", &[("nbd-model", None), ("raft", None)]),
                ("nbd-testkit", &[("anyhow", None), ("tokio", Some("dev"))]),
                ("xxhash-rust", &[]),
                ("raft", &[("slog", None), ("protobuf", None), ("anyhow", Some("build"))]),
                ("slog", &[]),
                ("protobuf", &[]),
                ("anyhow", &[]),
                ("tokio", &[]),
            ],
        );
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn dependencies_point_upward_only() {
        let found = broken(2, &[("a", &[("b", None)]), ("b", &[])]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with("a depends on b: a crate depends only on members"));
        assert_eq!(broken(2, &[("a", &[("b", Some("dev"))]), ("b", &[])]), [""; 0]);
    }

    #[test]
    fn development_crates_do_not_ship() {
        let found = broken(2, &[("nbd-testkit", &[]), ("nbd-replica", &[("nbd-testkit", None)])]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains("make it a dev-dependency"));
        let found = broken(2, &[("nbd-testkit", &[]), ("nbd-system", &[("nbd-testkit", None)])]);
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn only_the_tests_of_xtask_link_other_members() {
        let found = |kind| broken(2, &[("nbd-testkit", &[]), ("xtask", &[("nbd-testkit", kind)])]);
        assert!(found(None)[0].contains("start a program instead"));
        assert_eq!(found(Some("dev")), [""; 0]);
    }

    #[test]
    fn restricted_dependencies_are_rejected() {
        let found = broken(1, &[("nbd-replica", &[("raft", Some("dev"))]), ("raft", &[])]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains("only nbd-consensus may"));
        let pair = [("nbd-store", &[][..]), ("nbd-consensus", &[("nbd-store", None)])];
        let found = broken(2, &pair);
        assert!(found[0].contains("must stay independent"), "{found:?}");
    }

    #[test]
    fn the_copy_library_has_no_command_line() {
        let found = broken(1, &[("nbd-copy", &[("clap", None)]), ("clap", &[])]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with("nbd-copy depends on clap"), "{found:?}");
        let below = [("nbd-copy", &[("x", None)][..]), ("x", &[("clap", None)]), ("clap", &[])];
        assert_eq!(broken(1, &below), [""; 0]);
    }

    #[test]
    fn purity_includes_indirect_dependencies() {
        let found = broken(
            1,
            &[("nbd-proto", &[("middle", None)]), ("middle", &[("tokio", None)]), ("tokio", &[])],
        );
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with("nbd-proto reaches tokio (nbd-proto -> middle -> tokio)"));
        let found = broken(1, &[("nbd-store", &[("anyhow", None)]), ("anyhow", &[])]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains("use typed errors"));
        let below = [("nbd-proto", &[("x", None)][..]), ("x", &[("anyhow", None)])];
        assert_eq!(broken(1, &[&below[..], &[("anyhow", &[])]].concat()), [""; 0]);
    }

    #[test]
    fn the_load_balancer_must_not_link_the_store() {
        let packages: [Package<'_>; 3] =
            [("nbd-store", &[]), ("x", &[("nbd-store", None)]), ("nbd-lb", &[("x", None)])];
        let rule = "nbd-lb links nbd-store (nbd-lb -> x -> nbd-store): use the types of nbd-model";
        assert_eq!(broken(3, &packages), [rule]);
    }

    #[test]
    fn a_normal_build_has_no_planted_faults() {
        let features = "nbd-store v0.1.0 (/a) \nnbd-log v0.1.0 (/b) default,planted-faults (*)\n";
        let found = Vec::from_iter(planted_faults(features));
        assert_eq!(found, ["nbd-log has the feature planted-faults: only tests may enable it"]);
    }

    #[test]
    fn banned_crates_are_rejected() {
        let found =
            broken(1, &[("xtask", &[("openssl-sys", Some("build"))]), ("openssl-sys", &[])]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains("use rustls"));
    }
}
