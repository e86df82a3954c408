//! `tls` of an ingress, and files of certificates.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use certs::Inspection;
use mesh_api::expiry::Lifetime;
use mesh_proto::remedy::Remedy;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::acme::{
    AccountBinding, AcmeSettings, decode_key, parse_contact, parse_directory, parse_kid,
};
use super::sso::{SecretFile, secret_file};
use crate::checker::Checker;
use crate::declare::section;
use crate::full_key::{FullKey, Table, key, name};
use crate::values::{path, string};

/// The most certificates of one file.
const CERTIFICATES_MAX: usize = 512;

/// The certificate of an ingress, loaded and checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IngressTls {
    /// The chain, leaf first.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key.
    pub key: Arc<PrivateKeyDer<'static>>,
    /// The expiry of the leaf, in Unix seconds.
    pub not_after: i64,
}

/// An [`IngressTls`] with its parsed forms. A load parses them, so that the thread that serves connections need not.
#[derive(Debug)]
pub struct IngressCertificate {
    pub tls: IngressTls,
    /// Its start is unknown if a program has supplied the certificate.
    pub lifetime: Lifetime,
    certified: OnceLock<Result<Arc<CertifiedKey>, rustls::Error>>,
    names: OnceLock<Vec<String>>,
}

impl IngressCertificate {
    pub(crate) fn new(tls: IngressTls) -> Arc<Self> {
        Arc::new(Self {
            lifetime: Lifetime {
                not_before: None,
                not_after: tls.not_after,
            },
            tls,
            certified: OnceLock::new(),
            names: OnceLock::new(),
        })
    }

    /// Returns the certificate with its key, for handshakes.
    pub fn certified(&self) -> Result<Arc<CertifiedKey>, rustls::Error> {
        let parse = || {
            let (chain, key) = (self.tls.chain.clone(), self.tls.key.clone_key());
            CertifiedKey::from_der(chain, key, &certs::provider()).map(Arc::new)
        };
        self.certified.get_or_init(parse).clone()
    }

    /// Returns the DNS names of the leaf, in lower case.
    pub fn names(&self) -> &[String] {
        self.names.get_or_init(|| {
            let leaf = self.tls.chain.first();
            let leaf = leaf.and_then(|leaf| Inspection::from_der(leaf).ok());
            leaf.as_ref().map(dns_names).unwrap_or_default()
        })
    }
}

impl PartialEq for IngressCertificate {
    fn eq(&self, other: &Self) -> bool {
        self.tls == other.tls
    }
}

impl Eq for IngressCertificate {}

fn dns_names(leaf: &Inspection) -> Vec<String> {
    leaf.dns
        .iter()
        .map(|name| name.to_ascii_lowercase())
        .collect()
}

/// One table of `tls`.
pub(crate) enum TlsEntry {
    Files(Arc<IngressCertificate>),
    Acme(AcmeSettings),
}

impl Table for TlsEntry {
    type Section = IngressTlsSection;
}

section! {
    IngressTlsSection {
        /// The certificate of the ingress.
        cert: Option<PathBuf> =>
            path().optional().if_absent("required without `acme`").example(r#""web.pem""#).live_for_new_connections(),
        /// The private key of the certificate.
        key: Option<PathBuf> =>
            path().optional().if_absent("required without `acme`").example(r#""web.key""#).live_for_new_connections(),
        /// The ACME directory that issues the certificates of the sites, in place of `cert` and `key`.
        ///
        /// Only for `sites`. Setting it accepts the authority's terms of service.
        acme: Option<String> =>
            string("\"letsencrypt\" or an https URL", parse_directory).optional().live_for_new_connections(),
        /// The email address of the ACME account.
        contact: Option<String> => string("email address", parse_contact).optional().live_for_new_connections(),
        /// The authorities of a private ACME directory's own certificate.
        acme_ca: Option<Vec<CertificateDer<'static>>> => path()
            .and_then(|check, key, path| load_certificates(check, key, &path))
            .optional()
            .if_absent("the system's")
            .live_for_new_connections(),
        /// The key ID of an external account binding (EAB), if the authority requires one.
        eab_kid: Option<String> => string("string", parse_kid).optional().example(r#""kid-1""#).live_for_new_connections(),
        /// A file with the HMAC key of that binding, in base64.
        eab_key_file: Option<SecretFile> => secret_file().optional().example(r#""eab.key""#).live_for_new_connections(),
    }
}

/// Loads one table of `tls`.
pub(super) fn load(
    check: &mut Checker<'_>,
    table: &FullKey,
    section: IngressTlsSection,
) -> Option<TlsEntry> {
    let has_acme = check.is_set(&key!(table as ingress.tls, acme));
    let (excluded, what, remedy) = if has_acme {
        (
            &[name!(ingress.tls, cert), name!(ingress.tls, key)][..],
            "cannot be in one table with acme",
            "remove it, or write a list of two tables".into(),
        )
    } else {
        (
            &[
                name!(ingress.tls, contact),
                name!(ingress.tls, acme_ca),
                name!(ingress.tls, eab_kid),
                name!(ingress.tls, eab_key_file),
            ][..],
            "has no effect without acme",
            Remedy::from("remove it, or write ")
                .entry("acme", "letsencrypt")
                .then(" in place of cert and key"),
        )
    };
    for key in excluded.iter().map(|name| table.entry(name)) {
        if check.is_set(&key) {
            return check.reject(&key, what, remedy);
        }
    }
    if !has_acme {
        let paths = section
            .cert
            .clone()
            .flatten()
            .zip(section.key.clone().flatten());
        let load = |check: &mut Checker<'_>| load_files(check, table, section);
        let certificate = match paths {
            Some(paths) => check.load_once(|files| &mut files.certificates, paths, load),
            None => load(check),
        };
        return certificate.map(TlsEntry::Files);
    }
    let at_kid = key!(table as ingress.tls, eab_kid);
    let at_key = key!(table as ingress.tls, eab_key_file);
    let binding = match (section.eab_kid?, section.eab_key_file?) {
        (Some(kid), Some(SecretFile(text))) => {
            let key = decode_key(check, &at_key, &text)?;
            Some(AccountBinding { kid, key })
        }
        (Some(_), None) => return check.reject(&at_kid, "needs eab_key_file", "set both"),
        (None, Some(_)) => return check.reject(&at_key, "needs eab_kid", "set both"),
        (None, None) => None,
    };
    Some(TlsEntry::Acme(AcmeSettings {
        directory: section.acme??,
        contact: section.contact?,
        directory_ca: section.acme_ca?,
        binding,
    }))
}

/// Separates the certificates of the list at `key` from its ACME settings.
pub(super) fn split(
    check: &mut Checker<'_>,
    key: &FullKey,
    entries: Vec<TlsEntry>,
) -> Option<(Vec<Arc<IngressCertificate>>, Option<AcmeSettings>)> {
    let (mut certificates, mut acme) = (Vec::new(), None);
    for entry in entries {
        match entry {
            TlsEntry::Files(tls) => certificates.push(tls),
            TlsEntry::Acme(settings) if acme.is_none() => acme = Some(settings),
            TlsEntry::Acme(_) => {
                return check.reject(key, "has several entries with acme", "keep one");
            }
        }
    }
    Some((certificates, acme))
}

/// Loads the certificate and key of an ingress, and checks that they belong together.
fn load_files(
    check: &mut Checker<'_>,
    table: &FullKey,
    section: IngressTlsSection,
) -> Option<Arc<IngressCertificate>> {
    let at_cert = key!(table as ingress.tls, cert);
    let at_key = key!(table as ingress.tls, key);
    let cert_path = section
        .cert?
        .or_else(|| check.missing(&at_cert, IngressTlsSection::cert().key.remedy()));
    let key_path = section
        .key?
        .or_else(|| check.missing(&at_key, IngressTlsSection::key().key.remedy()));
    let pem = cert_path
        .as_ref()
        .and_then(|path| check.read_pem(&at_cert, path));
    let chain = cert_path
        .as_ref()
        .zip(pem.as_ref())
        .and_then(|(path, pem)| parse_certificates(check, &at_cert, path, pem));
    let key = load_private_key(check, &at_key, key_path.as_ref()?, &pem.unwrap_or_default())?;
    let (chain, cert_path, key_path) = (chain?, cert_path?, key_path?);
    let (cert_path, key_path) = (cert_path.display(), key_path.display());

    let signing = match certs::provider()
        .key_provider
        .load_private_key(key.clone_key())
    {
        Ok(signing) => signing,
        Err(error) => {
            let what = format!("{key_path} cannot be used: {error}");
            return check.reject(
                &at_key,
                what,
                "use a key of RSA, ECDSA or Ed25519 in PKCS#8",
            );
        }
    };
    let certified = CertifiedKey::new(chain.clone(), signing);
    if let Err(error) = certified.keys_match() {
        let (at, what) = if matches!(error, rustls::Error::InconsistentKeys(_)) {
            (
                at_key,
                format!("{key_path} does not match the certificate in {cert_path}"),
            )
        } else {
            (at_cert, format!("{cert_path} cannot be used: {error}"))
        };
        return check.reject(&at, what, "name a certificate and its own key");
    }
    // `parse_certificates` has checked that the leaf exists and can be inspected.
    let leaf = Inspection::from_der(chain.first()?).ok()?;
    let lifetime = Lifetime {
        not_before: Some(leaf.not_before),
        not_after: leaf.not_after,
    };
    check.warn_if_overdue(&at_cert, lifetime, "renew it");
    Some(Arc::new(IngressCertificate {
        tls: IngressTls {
            chain,
            key: Arc::new(key),
            not_after: leaf.not_after,
        },
        certified: Ok(Arc::new(certified)).into(),
        names: dns_names(&leaf).into(),
        lifetime,
    }))
}

/// Returns the certificates in the file that `key` names, at least one.
pub(super) fn load_certificates(
    check: &mut Checker<'_>,
    key: &FullKey,
    path: &Path,
) -> Option<Vec<CertificateDer<'static>>> {
    let pem = check.read_pem(key, path)?;
    parse_certificates(check, key, path, &pem)
}

fn parse_certificates(
    check: &mut Checker<'_>,
    key: &FullKey,
    path: &Path,
    pem: &[u8],
) -> Option<Vec<CertificateDer<'static>>> {
    let parsed = CertificateDer::pem_slice_iter(pem).take(CERTIFICATES_MAX + 1);
    let why = match parsed.collect::<Result<Vec<_>, _>>() {
        Err(error) => certs::describe_pem_error(&error),
        Ok(all) if all.is_empty() => "it contains none".into(),
        Ok(all) if all.len() > CERTIFICATES_MAX => {
            format!("there are more than {CERTIFICATES_MAX}")
        }
        Ok(all) if all.iter().any(|one| Inspection::from_der(one).is_err()) => {
            "one is damaged".into()
        }
        Ok(all) => return Some(all),
    };
    let what = format!("{} cannot be read as certificates: {why}", path.display());
    check.reject(key, what, "name a PEM file with BEGIN CERTIFICATE in it")
}

fn load_private_key(
    check: &mut Checker<'_>,
    key: &FullKey,
    path: &Path,
    cert_pem: &[u8],
) -> Option<PrivateKeyDer<'static>> {
    // An ingress may serve the node's own certificate, whose renewal leaves two keys.
    let pem = certs::select_key(cert_pem, check.read_pem(key, path)?);
    check.warn_if_readable(key, path);
    let why = match PrivateKeyDer::from_pem_slice(&pem) {
        Ok(private_key) => return Some(private_key),
        Err(rustls_pki_types::pem::Error::NoItemsFound) => String::new(),
        Err(error) => format!(": {}", certs::describe_pem_error(&error)),
    };
    check.reject(
        key,
        format!("{} holds no private key{why}", path.display()),
        "name a PEM file with BEGIN PRIVATE KEY in it, not encrypted",
    )
}
