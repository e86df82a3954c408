//! `mesh setup renew`: issues the certificates of this host's proxies and signer again if they have expired or are not
//! valid yet. Neither can renew without the other.

use std::path::{Path, PathBuf};
use std::time::Duration;

use certs::{Credentials, Kind, Renewal, RenewalError, Renewed, Validity, format_utc};
use clap::Args;
use mesh_io::clock::WallClock;
use mesh_io::message::shell_word;
use mesh_proto::name::NodeName;
use rustls_pki_types::UnixTime;

use super::HostArgs;
use super::execute::execute;
use super::host::{Host, Ownership, Unit};
use super::issuer::{Issuer, join_text};
use super::node::{configs, lock};
use super::plan::{Content, Plan, parse_join, read};
use super::signer::Signer;
use crate::install::certs::trust;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::program::{self, PROGRAM};

#[derive(Debug, Args)]
pub(super) struct RenewArgs {
    /// The directory that `mesh setup cluster` was given. The command then starts nothing.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Name the files that need a new certificate, but change nothing.
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn run(args: &RenewArgs) -> Result<(), CliError> {
    let (host, program) = (Host::detect(args.dir.as_deref())?, program::name());
    let mut plan = Plan::default();
    (plan.lock, plan.previews_next) = (lock(&host)?, true);
    let issuer = Issuer::find(&host)?.ok_or_else(|| {
        usage(format!(
            "found no CA key in {}: run this on its host, as root or with its --dir; a node on another host needs a new \
             join file from `{program} certs bundle` there",
            host.signer_dir.display()
        ))
    })?;
    let (proxies, [signer_join, _]) = (configs(&host, "proxy"), host.signer_files());
    if proxies.is_empty() && !signer_join.exists() {
        return Err(Signer::none_and_no_proxy(&host));
    }
    let name_of = |config: &PathBuf| config.file_stem()?.to_str()?.parse::<NodeName>().ok();
    for name in proxies.iter().filter_map(name_of) {
        add(
            &mut plan,
            &issuer,
            &host.join_file(&name),
            Some(&name),
            host.unit(&name),
        )?;
    }
    add(&mut plan, &issuer, &signer_join, None, host.signer_unit())?;
    plan.next += &format!(
        "Agents and logins that are still valid return by themselves. Each other one needs a new join file, as does an \
         expired proxy on another host. For a user:\n  {program} certs bundle user NAME --dir {} --proxy HOST --output NAME.join\n",
        shell_word(&host.signer_dir)
    );
    let options = HostArgs {
        dir: args.dir.clone(),
        dry_run: args.dry_run,
        replace: false,
    };
    execute(plan, &host, &options)
}

/// Plans a new join file and a restart, if the file at `path` is not valid now. `proxy` is `None` for the signer.
fn add(
    plan: &mut Plan,
    issuer: &Issuer,
    path: &Path,
    proxy: Option<&NodeName>,
    unit: Unit,
) -> Result<(), CliError> {
    if !path.exists() {
        plan.notices.push(format!(
            "{} is not renewed, because {} does not exist",
            unit.name,
            path.display()
        ));
        return Ok(());
    }
    let (mut file, old) = parse_join(path, &read(path)?).map_err(failed)?;
    let (identity, clock) = (old.identity(), WallClock::system());
    let cannot = |why: String| {
        failed(format!(
            "cannot renew {}: {why}\nnothing was changed",
            path.display()
        ))
    };
    // The account of a proxy can write its file, and must not obtain another identity with an old key.
    if proxy.is_some_and(|name| (identity.kind, &identity.name) != (Kind::Proxy, name)) {
        return Err(cannot(format!(
            "it has the certificate of {identity}; replace it with a file of `{PROGRAM} certs bundle proxy`"
        )));
    }
    let now = clock.unix_time();
    if (old.not_before()..=old.not_after()).contains(&now) {
        old.check_time(clock.tls_time()).map_err(failed)?;
        plan.next += &format!(
            "{} is still valid, until {}\n",
            path.display(),
            format_utc(old.not_after())
        );
        return Ok(());
    }
    if now < old.not_before() {
        plan.notices.push(format!(
            "the certificate in {} is not valid before {}; this host's clock shows {}: if that is wrong, correct it and repeat this command",
            path.display(),
            format_utc(old.not_before()),
            format_utc(now)
        ));
    }
    let new = renew(issuer, &old.at(now), clock.tls_time()).map_err(|error| {
        let hint = issuer
            .mismatch
            .iter()
            .map(|mismatch| format!("\n{mismatch}"));
        cannot(error.to_string() + &hint.collect::<String>())
    })?;
    if trust::sample(&issuer.authority).is_some_and(|sample| !old.has_authorities_of(&sample)) {
        plan.notices.push(format!(
            "{} keeps its CAs, which differ from those in ca.pem: during a rotation, reissue it before the next round",
            path.display()
        ));
    }
    (file.cert, file.key) = (new.cert_pem, new.key_pem);
    plan.file(
        path.to_owned(),
        &join_text(&file, identity)?,
        Content::ChangedSecret,
        Ownership::PRIVATE,
    );
    plan.units.push(unit);
    Ok(())
}

/// Does what the signer would have done in the certificate's last second, so its names and its hard expiry stay.
fn renew(issuer: &Issuer, old: &Credentials, now: UnixTime) -> Result<Renewed, RenewalError> {
    let renewal = Renewal::new(old)?;
    let end = UnixTime::since_unix_epoch(Duration::from_secs(old.not_after().unsigned_abs()));
    let signed =
        issuer
            .authority
            .renew_or_enrol_for(renewal.request(), end, 0, |applicant, leaf| {
                let days = issuer.lifetimes.renewal_days(applicant, leaf);
                Validity::starting(now, days).map_err(|error| error.to_string())
            })?;
    renewal.accept(old, &signed.cert_pem, now)
}

#[cfg(test)]
mod tests {
    use certs::{Authority, BACKDATED_SECS, Request};
    use mesh_config::Lifetimes;
    use mesh_config::join::JoinFile;

    use super::*;

    #[test]
    fn a_renewed_join_file_keeps_its_deny_entries() {
        let year = Validity::days(365).unwrap();
        let authority = Authority::create("example.com".parse().unwrap(), &year).unwrap();
        let name: NodeName = "p2".parse().unwrap();
        let end = year.not_before() + BACKDATED_SECS / 2;
        let request = Request::new(
            Kind::Proxy,
            name.clone(),
            Validity::between(0, end).unwrap(),
        );
        let expired = authority.issue(&request).unwrap();
        let ca = authority.ca_pem().to_owned();
        let mut file = JoinFile::new(Vec::new(), ca, expired.cert_pem, expired.key_pem);
        file.denials.push("serial 4f".to_owned());
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p2.join");
        std::fs::write(&path, file.to_text("").unwrap()).unwrap();

        let issuer = Issuer {
            authority,
            lifetimes: Lifetimes::default(),
            mismatch: None,
        };
        let mut plan = Plan::default();
        let unit = Host::in_directory(dir.path()).unit(&name);
        add(&mut plan, &issuer, &path, Some(&name), unit).unwrap();
        plan.changes(false).unwrap().write().unwrap();

        let (renewed, credentials) = parse_join(&path, &read(&path).unwrap()).unwrap();
        assert!(credentials.not_after() > end);
        assert_eq!(renewed.denials, file.denials);
    }
}
