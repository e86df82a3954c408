//! `mesh certs show`: describes the certificates of a file.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use certs::{Enrolment, FileError, Inspection, Subject, Terms, format_utc};
use clap::Args;
use mesh_config::join::JoinFile;
use mesh_io::escape;
use mesh_proto::name::{Cluster, UserGroup};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::json;

use super::{failed, now_secs};
use crate::terminal::error::CliError;
use crate::terminal::input::read_input;

#[derive(Debug, Args)]
pub(super) struct ShowArgs {
    /// A join file, a PEM file with one or more certificates, or - for standard input.
    file: PathBuf,
    /// Print a JSON list instead of text.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &ShowArgs) -> Result<String, CliError> {
    let (name, pem) = read_certificates(&args.file)?;
    let inspected =
        certs::inspect_pem(&pem).map_err(|error| failed(format!("{}: {error}", name.display())))?;
    let certificates: Vec<_> = inspected
        .iter()
        .zip(CertificateDer::pem_slice_iter(&pem).flatten())
        .collect();
    let now = now_secs()?;
    if args.json {
        let list: Vec<_> = certificates
            .iter()
            .map(|(certificate, der)| as_json(certificate, der, now))
            .collect();
        let text = serde_json::to_string_pretty(&list).map_err(failed)?;
        return Ok(format!("{text}\n"));
    }
    let texts: Vec<String> = certificates
        .iter()
        .map(|(certificate, der)| as_text(certificate, der, now))
        .collect();
    Ok(texts.join("\n"))
}

/// Returns the name of the file for messages, and its PEM.
fn read_certificates(path: &Path) -> Result<(&Path, Vec<u8>), CliError> {
    let (name, pem) = if path == Path::new("-") {
        let (name, text) = read_input(path)?;
        (
            name,
            mesh_files::text::decode_pem(text.as_bytes()).map_err(failed)?,
        )
    } else {
        match certs::read_pem(path) {
            // The remedy of this error is for a path in a config.
            Err(FileError::Missing { .. }) => {
                let path = path.display();
                return Err(failed(format!(
                    "{path}: there is no such file; check the path"
                )));
            }
            read => (path, read.map_err(failed)?),
        }
    };
    let text = String::from_utf8_lossy(&pem);
    if !JoinFile::is_resembled_by(&text) && path.extension().is_none_or(|it| it != "join") {
        return Ok((name, pem));
    }
    let file = JoinFile::parse(&text).map_err(|why| failed(format!("{} {why}", name.display())))?;
    Ok((name, format!("{}\n{}", file.cert, file.ca).into_bytes()))
}

fn as_text(certificate: &Inspection, der: &CertificateDer<'_>, now: i64) -> String {
    let mut text = String::new();
    let mut line = |label: &str, value: &str| {
        if !value.is_empty() {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "{label:<12} {}", escape::line(value));
        }
    };
    match &certificate.subject {
        Subject::Identity(identity) => {
            line("kind", identity.kind.as_str());
            line("name", identity.name.as_str());
            line("cluster", identity.cluster.as_str());
        }
        Subject::Authority(cluster) => {
            line("kind", "authority");
            line(
                "cluster",
                cluster.as_ref().map_or("(none)", Cluster::as_str),
            );
        }
        Subject::Stranger(why) => match Enrolment::of(der) {
            Some(Enrolment { prefix, .. }) => {
                line("kind", "enrol");
                line("prefix", prefix.name.as_str());
                line("cluster", prefix.cluster.as_str());
            }
            None => line("kind", &format!("not a mesh identity: {why}")),
        },
    }
    let (mut from, until) = (certificate.valid_from(), certificate.valid_until());
    if now < certificate.not_before {
        from.push_str(" (not valid yet)");
    }
    line("from", &from);
    line(
        "until",
        &format!("{until} ({})", remaining(certificate, now)),
    );
    let terms = Terms::of(der);
    line("groups", &group_names(&terms).join(", "));
    line("login", if terms.is_sso { "single sign-on" } else { "" });
    line(
        "grace until",
        &grace_end(certificate, &terms).unwrap_or_default(),
    );
    line(
        "final end",
        &terms.until.map(format_utc).unwrap_or_default(),
    );
    line("enrolled by", &enrolled_by(&terms).unwrap_or_default());
    line("uri", &certificate.uris.join(", "));
    line("dns", &certificate.dns.join(", "));
    line("ip", &ip_texts(certificate).join(", "));
    line("usage", &certificate.usages.join(", "));
    line("key", &certificate.key);
    line("issuer", &certificate.issuer);
    line("serial", &certificate.serial);
    line("sha256", &certificate.sha256);
    text
}

fn as_json(certificate: &Inspection, der: &CertificateDer<'_>, now: i64) -> serde_json::Value {
    let (enrolment, terms) = (Enrolment::of(der), Terms::of(der));
    let (kind, cluster, name, problem) = match &certificate.subject {
        Subject::Identity(identity) => (
            identity.kind.as_str(),
            Some(identity.cluster.as_str()),
            Some(identity.name.as_str()),
            None,
        ),
        Subject::Authority(cluster) => (
            "authority",
            cluster.as_ref().map(Cluster::as_str),
            None,
            None,
        ),
        Subject::Stranger(why) => match &enrolment {
            Some(Enrolment { prefix, .. }) => (
                "enrol",
                Some(prefix.cluster.as_str()),
                Some(prefix.name.as_str()),
                None,
            ),
            None => ("unknown", None, None, Some(why.as_str())),
        },
    };
    json!({
        "kind": kind,
        "cluster": cluster,
        "name": name,
        "problem": problem,
        "not_before": certificate.valid_from(),
        "not_after": certificate.valid_until(),
        "days_left": certificate.days_left(now),
        "valid_now": (certificate.not_before..=certificate.not_after).contains(&now),
        "grace_until": grace_end(certificate, &terms),
        "final_end": terms.until.map(format_utc),
        "enrolled_by": enrolled_by(&terms),
        "groups": group_names(&terms),
        "sso": terms.is_sso,
        "uri": certificate.uris,
        "dns": certificate.dns,
        "ip": ip_texts(certificate),
        "usage": certificate.usages,
        "key": certificate.key,
        "issuer": certificate.issuer,
        "serial": certificate.serial,
        "sha256": certificate.sha256,
    })
}

fn group_names(terms: &Terms) -> Vec<&str> {
    terms.groups.iter().map(UserGroup::as_str).collect()
}

fn grace_end(certificate: &Inspection, terms: &Terms) -> Option<String> {
    let end = terms.renewable_until(certificate.not_after);
    (end > certificate.not_after).then(|| format_utc(end))
}

/// In the form of [`Inspection::serial`].
fn enrolled_by(terms: &Terms) -> Option<String> {
    let bytes = terms
        .enrolled_by
        .as_ref()?
        .iter()
        .map(|byte| format!("{byte:02x}"));
    Some(bytes.collect::<Vec<_>>().join(":"))
}

fn ip_texts(certificate: &Inspection) -> Vec<String> {
    certificate.ips.iter().map(ToString::to_string).collect()
}

fn remaining(certificate: &Inspection, now: i64) -> String {
    if now > certificate.not_after {
        return "EXPIRED".to_owned();
    }
    match certificate.days_left(now) {
        0 => "less than a day left".to_owned(),
        1 => "1 day left".to_owned(),
        days => format!("{days} days left"),
    }
}
