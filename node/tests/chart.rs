//! Helm reads only files inside a chart, so the chart has copies of the alert rules and the dashboard. Symbolic links
//! would break when users copy its directory. With `BLESS=1` in the environment, the test rewrites the copies.

use std::fs;
use std::path::Path;

#[test]
fn the_copies_are_current() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    for (directory, name) in [("prometheus", "alerts.yml"), ("grafana", "mesh.json")] {
        let original = fs::read(deploy.join(directory).join(name)).unwrap();
        let copy = deploy.join("helm/files").join(name);
        assert!(!copy.is_symlink(), "{name} must be a copy");
        if std::env::var_os("BLESS").is_some() {
            fs::write(&copy, &original).unwrap();
        }
        assert!(
            fs::read(&copy).unwrap() == original,
            "deploy/helm/files/{name} differs from deploy/{directory}/{name}: edit the latter, and run \
             `BLESS=1 cargo test chart::`"
        );
    }
}
