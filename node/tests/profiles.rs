//! The build profiles of the workspace.

/// `quick` inherits from `release`, and an optimized crate would lengthen the trial of a package.
#[test]
fn the_quick_profile_optimizes_no_crate() {
    let workspace: toml::Table = include_str!("../../Cargo.toml").parse().unwrap();
    let [release, quick] = ["release", "quick"].map(|name| &workspace["profile"][name]["package"]);
    for name in release.as_table().unwrap().keys() {
        let level = quick.get(name).and_then(|it| it["opt-level"].as_integer());
        assert_eq!(
            level,
            Some(0),
            "set {name}.opt-level in profile.quick.package"
        );
    }
}
