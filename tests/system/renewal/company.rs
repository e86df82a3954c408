//! An intermediate authority below a company's root, made with OpenSSL.

use std::fs;

use mesh_harness::{Result, programs};
use node::config::join::JoinFile;

use super::Renewals;

const SCRIPT: &str = r#"
set -e
ca='basicConstraints=critical,CA:true
keyUsage=critical,keyCertSign
extendedKeyUsage=serverAuth,clientAuth'
openssl req -x509 -newkey rsa:2048 -nodes -keyout root.key -out root.pem -subj /CN=Root -days 99
below() {
    openssl ecparam -name prime256v1 -genkey > "$1.key"
    printf '%s\n%s\n' "$ca" "$4" > extensions
    openssl req -new -key "$1.key" -subj "$3" -multivalue-rdn |
        openssl x509 -req -CA "$2.pem" -CAkey "$2.key" -days 90 -extfile extensions -out "$1.pem"
}
below policy root /CN=Policy
below ca policy '/DC=com/DC=example/OU=a+OU=b/CN=Mesh' 'nameConstraints=critical,permitted;DNS:example.com'
cat root.pem policy.pem >> ca.pem
below narrow root /CN=Narrow 'nameConstraints=critical,permitted;URI:example.com'
"#;

#[test]
fn an_intermediate_issues_enrols_and_renews_for_nodes_that_trust_only_the_root() -> Result {
    let cluster = Renewals::new()?;
    let shell = |script: &str| {
        programs::must_finish(
            programs::command("sh")?
                .args(["-c", script])
                .current_dir(cluster.fleet.dir()),
        )
    };
    shell(SCRIPT)?;
    cluster.run(
        "certs issue user alice --dir .",
        1,
        "write the cluster's name into cluster.txt",
    )?;
    fs::write(cluster.path("cluster.txt"), "\u{feff}example.com\r\n")?;
    shell(
        "mkdir uri && cp cluster.txt uri && cp narrow.pem uri/ca.pem && cp narrow.key uri/ca.key",
    )?;
    cluster.run(
        "certs issue user alice --dir uri",
        1,
        "has no constraints on URIs",
    )?;
    for (file, arguments) in [
        ("p1.join", "proxy p1"),
        ("signer.join", "agent signer"),
        ("image.join", "enrol web"),
    ] {
        cluster.bundle_as(file, arguments)?;
        let mut join = JoinFile::read(&cluster.path(file)).map_err(anyhow::Error::msg)?;
        join.ca = fs::read_to_string(cluster.path("root.pem"))?;
        fs::write(cluster.path(file), join.to_text("")?)?;
    }
    let _proxy = cluster.start(
        &format!("--join p1.join --set quic.listen={}", cluster.quic),
        "proxy started",
    )?;
    let _signer = cluster.start("certs serve --dir . --join signer.join", "ready")?;
    cluster.start(
        "--join image.join --state-dir state",
        "connected to a proxy",
    )?;

    // This user trusts the intermediate itself, and must still present it.
    cluster.must("certs issue user alice --dir .")?;
    for _ in 0..2 {
        cluster.must(&format!("certs renew alice.pem --proxy {}", cluster.quic))?;
        shell("openssl verify -purpose sslclient -CAfile root.pem -untrusted alice.pem alice.pem")?;
    }
    assert_eq!(certs::inspect_file(&cluster.path("alice.pem"))?.len(), 3);
    Ok(())
}
