//! Checks the build profiles in the root manifest.

use toml::{Table, Value};

// Goal: shipped programs optimize the packages that `release` does not. Cargo passes the settings
// of single packages on to the profiles that inherit.
#[test]
fn shipped_programs_are_fully_optimized() {
    let manifest: Table = include_str!("../../Cargo.toml").parse().unwrap();
    let (release, dist) = (&manifest["profile"]["release"], &manifest["profile"]["dist"]);
    let full = Value::Integer(3);
    assert_eq!(dist["opt-level"], full);
    for (name, inherited) in release["package"].as_table().unwrap() {
        let level = dist["package"].get(name).and_then(|own| own.get("opt-level"));
        let level = level.or_else(|| inherited.get("opt-level")).unwrap_or(&full);
        assert_eq!(level, &full, "add `{name}.opt-level = 3` to [profile.dist.package]");
    }
}
