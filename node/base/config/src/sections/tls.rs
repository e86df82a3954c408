//! `[tls]`: the node's identity.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use certs::{
    Credentials, CredentialsError, FileError, Kind, PEM_BYTES_MAX, PemMistake, format_utc,
};
use mesh_api::expiry::Lifetime;
use mesh_proto::name::NodeName;
use mesh_proto::remedy::Remedy;
use rustls::pki_types::UnixTime;

use super::renewal::{self, CredentialFiles};
use crate::checker::Checker;
use crate::declare::section;
use crate::full_key::{FullKey, key};
use crate::input::{HUNG, HUNG_REMEDY};
use crate::last_read::access;
use crate::role::Role;
use crate::setting::Setting;
use crate::setup_layout::renew_command;
use crate::values::path;

const CA_KEY: &FullKey = &key!(tls.ca);
const CERT_KEY: &FullKey = &key!(tls.cert);
const PRIVATE_KEY: &FullKey = &key!(tls.key);

section! {
    TlsSection {
        /// The cluster's authority.
        ///
        /// This is the CA certificate. During a CA rotation, the file can hold both the old and the new one.
        ca: PathBuf => pem_file().example(r#""ca.pem""#).live_for_new_connections(),
        /// This node's certificate.
        ///
        /// Intermediates follow it in the same file.
        cert: PathBuf => pem_file().example(r#""NAME.pem""#).live_for_new_connections(),
        /// The private key of the certificate.
        ///
        /// The node warns if every user of the host can read it.
        key: PathBuf => pem_file().example(r#""NAME.key""#).live_for_new_connections(),
        /// A file of identities and certificates that this node rejects, one per line.
        ///
        /// A proxy also adds the lines to the cluster's deny list, so deleting one does not lift it.
        deny: Option<PathBuf> => path().optional().live(),
        /// The agent that renews certificates.
        ///
        /// It runs `mesh certs serve`. A proxy lets every agent, user and proxy of the cluster dial its `service:renew`.
        renew: Option<NodeName> => renewal::signer().live(),
    }
}

/// Credentials from `[tls]` or a join file, with the config keys at which their errors are reported.
pub(super) struct LoadedCredentials {
    pub(super) credentials: Credentials,
    pub(super) files: CredentialFiles,
    /// The addresses in a join file.
    pub(super) proxies: Vec<String>,
    pub(super) cert_key: &'static FullKey,
    pub(super) ca_key: &'static FullKey,
}

/// Loads the node's identity and authority, and checks that they belong together.
pub(super) fn load(check: &mut Checker<'_>) -> Option<LoadedCredentials> {
    if !check.is_set(&key!(tls)) {
        return check.missing(
            &key!(tls),
            Remedy::from("write ")
                .section("tls")
                .then(" with ca, cert and key, which ")
                .command("certs issue")
                .then(" makes, or join with the file of ")
                .command("certs bundle"),
        );
    }
    let [ca, cert, key] = [TlsSection::ca(), TlsSection::cert(), TlsSection::key()]
        .map(|setting| setting.read(check, &key!(tls)));
    let (ca, cert, key) = (ca?, cert?, key?);
    check.warn_if_readable(&key!(tls.key), &key);
    let mut read = |name: &FullKey, path: &Path| {
        let read = |path: &Path| {
            certs::read_pem(path).map_err(|error| Arc::new(CredentialsError::from(error)))
        };
        match access(path, read) {
            Some(Ok(pem)) => Some(pem),
            Some(Err(error)) => {
                let problem = CredentialsProblem::of(&error, &ca, &key);
                check.reject(problem.key, problem.what, problem.remedy)
            }
            None => check.reject(name, format!("{} {HUNG}", path.display()), HUNG_REMEDY),
        }
    };
    let pems = [
        read(CA_KEY, &ca)?,
        read(CERT_KEY, &cert)?,
        read(PRIVATE_KEY, &key)?,
    ];
    let credentials =
        Credentials::from_read_files([(&ca, &pems[0]), (&cert, &pems[1]), (&key, &pems[2])]);
    match credentials.and_then(|credentials| check_time(check, &credentials)) {
        Ok(credentials) => Some(LoadedCredentials {
            credentials,
            files: CredentialFiles::Separate { cert, key },
            proxies: Vec::new(),
            cert_key: CERT_KEY,
            ca_key: CA_KEY,
        }),
        Err(error) => {
            let problem = CredentialsProblem::of(&error, &ca, &key);
            check.reject(problem.key, problem.what, problem.remedy)
        }
    }
}

/// Chooses the certificate for the current time. Checks that its validity has begun, and that the authority has not
/// expired. [`LoadedCredentials::for_role`] checks its end.
pub(super) fn check_time(
    check: &Checker<'_>,
    credentials: &Credentials,
) -> Result<Credentials, CredentialsError> {
    let credentials = credentials.at(check.now);
    let at = if check.now > credentials.authority_not_after() {
        check.now
    } else if check.accepts_future {
        credentials.not_before()
    } else {
        check.now.min(credentials.not_after())
    };
    let at = u64::try_from(at).map_err(|_| CredentialsError::NoClock)?;
    credentials.check_time(UnixTime::since_unix_epoch(Duration::from_secs(at)))?;
    Ok(credentials)
}

/// The problem and the remedy for a node whose certificate has expired. `proxies` are those of its join file.
pub fn expired_text(
    credentials: &Credentials,
    files: Option<&CredentialFiles>,
    proxies: &[String],
) -> (String, Remedy) {
    let (kind, name) = (credentials.identity().kind, &credentials.identity().name);
    let time = format_utc(credentials.not_after());
    let date = time.split('T').next().unwrap_or(&time);
    let create = |command: Remedy| {
        Remedy::from("create a new one with ")
            .then(command)
            .then(" on the host with the CA key")
    };
    let bundle = |kind: &dyn Display| {
        let words = format!("certs bundle {kind}");
        match proxies {
            [] => Remedy::default().command_with(&words, &[name]),
            _ => Remedy::default().command_with(&words, &[name, &"--proxy", &proxies.join(",")]),
        }
    };
    let (subject, remedy) = if credentials.enrolment().is_some() {
        (
            format!("the enrolment file of {name}"),
            create(bundle(&"enrol")),
        )
    } else {
        let remedy = if credentials.terms().enrolled_by.is_some() {
            "start the agent with a valid enrolment file, which gives it a new name".into()
        } else if let Some(CredentialFiles::Separate { .. }) = files {
            create(Remedy::default().command_with("certs issue", &[&kind, name]))
        } else {
            create(bundle(&kind))
        };
        (format!("the certificate of {kind} {name}"), remedy)
    };
    (
        format!("{subject} expired on {date}"),
        remedy.then(", or check this host's clock"),
    )
}

impl LoadedCredentials {
    /// Returns the credentials if they fit the node's role and have not expired, or can still be renewed; warns if
    /// they expire soon.
    pub(super) fn for_role(
        self,
        check: &mut Checker<'_>,
        role: Option<Role>,
    ) -> Option<Arc<Credentials>> {
        if check.now > self.credentials.renewable_until()
            && !check.accepts_expired
            && check.replaced.successor(&self.credentials).is_none()
        {
            let (what, mut remedy) =
                expired_text(&self.credentials, Some(&self.files), &self.proxies);
            if self.credentials.is_renewable()
                && let Some(command) = renew_command(self.files.cert(), self.credentials.identity())
            {
                remedy = Remedy::from("check this host's clock, and then run ").then(command);
            }
            // The file of a pending enrolment is the configured one.
            let file = match &self.files {
                CredentialFiles::State(_) if self.credentials.enrolment().is_some() => {
                    String::new()
                }
                CredentialFiles::State(_)
                | CredentialFiles::Join(_)
                | CredentialFiles::Separate { .. } => {
                    format!("{}: ", self.files.cert().display())
                }
            };
            return check.reject(self.cert_key, format!("{file}{what}"), remedy);
        }
        if let Some(role) = role {
            let file = self.files.cert().display();
            check_kind(check, self.cert_key, file, &self.credentials, role)?;
        }
        let remedy = if self.credentials.enrolment().is_some() {
            Remedy::from("new machines then need a new file (")
                .command("certs bundle enrol")
                .then(")")
        } else if check.now > self.credentials.not_after() {
            "the agent connects when the signer has renewed it; if that fails, issue a new one"
                .into()
        } else {
            Remedy::from("issue a new one (")
                .command("certs issue")
                .then(")")
        };
        check.warn_if_overdue(self.cert_key, Lifetime::of(&self.credentials), remedy);
        let remedy = Remedy::from("create a new authority (")
            .command("certs init")
            .then("), and issue all certificates again");
        check.warn_if_expiring(self.ca_key, self.credentials.authority_not_after(), remedy);
        Some(Arc::new(self.credentials))
    }
}

/// The path of a PEM file that can be read.
fn pem_file() -> Setting<PathBuf> {
    path().and_then(|check, key, path| check.read_pem(key, &path).map(|_| path))
}

/// A credentials error, as an error of the configuration.
pub(super) struct CredentialsProblem {
    pub(super) key: &'static FullKey,
    pub(super) what: String,
    pub(super) remedy: Remedy,
}

impl CredentialsProblem {
    pub(super) fn of(error: &CredentialsError, ca: &Path, key: &Path) -> Self {
        let issue = Remedy::from("issue one with ").command("certs issue");
        let key_of = |path: &Path| match path {
            path if path == ca => CA_KEY,
            path if path == key => PRIVATE_KEY,
            _ => CERT_KEY,
        };
        let at = |path: &Path, what: String, remedy: Remedy| Self {
            key: key_of(path),
            what: format!("{} {what}", path.display()),
            remedy,
        };
        match error {
            CredentialsError::File(error) => match error {
                FileError::Missing { path } => at(path, "does not exist".into(), "check the path".into()),
                FileError::Exists { path } => at(path, "already exists".into(), "check the path".into()),
                FileError::TooLarge { path } => at(
                    path,
                    format!("is over the limit of {PEM_BYTES_MAX} bytes"),
                    "check the path".into(),
                ),
                FileError::Io {
                    path,
                    doing,
                    source,
                } => at(
                    path,
                    format!("cannot be {doing}: {source}"),
                    "check the path and its permissions".into(),
                ),
            },
            CredentialsError::NotPem {
                path,
                expected,
                why,
                mistake,
            } => {
                const SWAPPED: &str = "are `cert` and `key` swapped?";
                let (why, remedy) = match mistake {
                    Some(PemMistake::CutOff) => (why.as_str(), "copy the whole file again"),
                    Some(PemMistake::FoundKey) => (", but a private key", SWAPPED),
                    Some(PemMistake::FoundCertificate) => (", but a certificate", SWAPPED),
                    None => (why.as_str(), "check which files [tls] names"),
                };
                at(path, format!("holds no {expected}{why}"), remedy.into())
            }
            CredentialsError::Identity { path, source } => {
                at(path, format!("has no valid identity: {source}"), issue)
            }
            CredentialsError::BadCertificate { path, why } => {
                at(path, format!("cannot be used: {why}"), issue)
            }
            CredentialsError::BadKey { path, why } => at(
                path,
                format!("cannot be used: {why}"),
                Remedy::from("issue a new key and certificate with ").command("certs issue"),
            ),
            CredentialsError::BadAuthority { path, why } => at(
                path,
                format!("is not a cluster's authority: {why}"),
                Remedy::from("copy ca.pem from where ").command("certs init").then(" wrote it"),
            ),
            CredentialsError::KeyMismatch { key, cert } => at(
                key,
                format!("does not match the certificate in {}", cert.display()),
                Remedy::from("name the two files that one ").command("certs issue").then(" wrote"),
            ),
            CredentialsError::OtherCluster {
                ca,
                ca_cluster,
                cert,
                identity,
            } => at(
                cert,
                format!(
                    "belongs to cluster {}, and {} is the authority of {ca_cluster}",
                    identity.cluster,
                    ca.display()
                ),
                "use both files of one cluster".into(),
            ),
            CredentialsError::WrongAuthority { cert, ca, cluster } => at(
                cert,
                format!(
                    "was not issued by the authority in {}, though it names {cluster} too",
                    ca.display()
                ),
                "copy the right ca.pem, or issue the certificate again if the authority was recreated".into(),
            ),
            CredentialsError::Expired {
                path,
                not_after: _,
                until,
            } => at(
                path,
                format!("expired at {until}"),
                Remedy::from("issue a new one with ").command("certs").then(", or check this host's clock"),
            ),
            CredentialsError::NotYetValid { path, from, now } => at(
                path,
                format!("is valid from {from}, and this host's clock shows {now}"),
                "check the clock".into(),
            ),
            CredentialsError::NoClock => Self {
                key: CERT_KEY,
                what: "cannot be checked: this host's clock is before 1970".into(),
                remedy: "set the clock".into(),
            },
        }
    }
}

/// Rejects credentials of another kind than `role` needs. `source` names them in the error, as their file does.
pub(super) fn check_kind(
    check: &mut Checker<'_>,
    key: &FullKey,
    source: impl Display,
    credentials: &Credentials,
    role: Role,
) -> Option<()> {
    let certs::Identity { kind, name, .. } = credentials.identity();
    if matches!(
        (kind, role),
        (Kind::Proxy, Role::Proxy) | (Kind::Agent, Role::Agent)
    ) {
        return Some(());
    }
    check.reject(
        key,
        format!("{source} is the certificate of {kind} \"{name}\", and this node's role is {role}"),
        Remedy::from("issue one with ")
            .command_with("certs issue", &[&role, &"NAME"])
            .then(", or correct the role"),
    )
}
