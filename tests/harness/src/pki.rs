//! A temporary certificate authority and its identities.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use certs::{Authority, Credentials, Issued, Kind, Request, Terms, Validity};
use mesh_proto::actor::Actor;
use node::config::join::JoinFile;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    SanType,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::Result;

/// The validity of identities, in days. It is above 14 days, because a node reports certificates that expire earlier
/// as a problem.
pub(crate) const DAYS: u32 = 90;

/// A certificate authority in memory.
#[derive(Clone)]
pub struct Pki {
    authority: Arc<Authority>,
}

impl Pki {
    /// Creates the authority of `cluster`.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn new(cluster: &str) -> Result<Self> {
        // Each test with nodes in its process begins here.
        crate::raise_file_limit()?;
        let authority =
            Authority::create(cluster.parse()?, &Validity::days(certs::AUTHORITY_DAYS)?)?;
        Ok(Self::of(authority))
    }

    /// Uses an existing authority.
    #[must_use]
    pub fn of(authority: Authority) -> Self {
        Self {
            authority: Arc::new(authority),
        }
    }

    /// Returns the authority.
    #[must_use]
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Issues an identity that is valid now.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn issue(&self, kind: Kind, name: &str) -> Result<Arc<Credentials>> {
        self.issue_for(kind, name, &Validity::days(DAYS)?)
    }

    /// Issues an identity with this validity.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn issue_for(
        &self,
        kind: Kind,
        name: &str,
        validity: &Validity,
    ) -> Result<Arc<Credentials>> {
        let request = Request::new(kind, name.parse()?, *validity);
        self.credentials(&self.authority.issue(&request)?)
    }

    /// Issues a certificate that is valid now, and has its final end at `until`, in Unix seconds.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn issue_until(&self, kind: Kind, name: &str, until: i64) -> Result<Issued> {
        let validity = Validity::between(Validity::days(DAYS)?.not_before(), until)?;
        let request = Request::new(kind, name.parse()?, validity);
        let terms = Terms::default().with_until(until);
        Ok(self.authority.issue_with(&request, &terms)?)
    }

    /// Issues a user's identity that is valid now. `user` is as in `user:bob,group:ops,sso`.
    ///
    /// # Errors
    /// If `user` is invalid.
    pub fn user(&self, user: &str) -> Result<Arc<Credentials>> {
        let [cert, key] = self.user_pems(user)?;
        let ca = self.authority.ca_pem().as_bytes();
        Ok(Arc::new(Credentials::from_pem(
            ca,
            cert.as_bytes(),
            key.as_bytes(),
        )?))
    }

    /// As [`Pki::user`], but writes `STEM.pem` and `STEM.key` to `dir`.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn write_user(&self, dir: &Path, stem: &str, user: &str) -> Result {
        let [cert, key] = self.user_pems(user)?;
        let file = |extension, text, access| certs::NewFile {
            path: dir.join(format!("{stem}.{extension}")),
            content: str::as_bytes(text),
            access,
        };
        certs::write_new(&[
            file("pem", &cert, certs::Access::Public),
            file("key", &key, certs::Access::Private),
        ])?;
        Ok(())
    }

    fn user_pems(&self, user: &str) -> Result<[String; 2]> {
        let (user, validity) = (Actor::from_list(user)?, Validity::days(DAYS)?);
        let (name, groups) = (user.principal.name(), user.attributes.groups().to_vec());
        let request = Request::new(Kind::User, name.parse()?, validity);
        let issued = self
            .authority
            .issue_with(&request, &Terms::default().with_groups(groups.clone()))?;
        if !user.attributes.is_sso() {
            return Ok([issued.cert_pem, issued.key_pem]);
        }
        let csr = certs::Csr::generate(issued.identity, &[], &[], certs::KeyKind::default())?;
        let signed = certs::sso::sign(
            &self.authority,
            csr.csr_pem(),
            name.parse()?,
            groups,
            &validity,
        )?;
        Ok([signed.cert_pem, csr.key_pem().to_owned()])
    }

    /// Returns the credentials of a certificate of this authority.
    ///
    /// # Errors
    /// If it is of another authority.
    pub fn credentials(&self, issued: &Issued) -> Result<Arc<Credentials>> {
        Ok(Arc::new(Credentials::from_pem(
            self.authority.ca_pem().as_bytes(),
            issued.cert_pem.as_bytes(),
            issued.key_pem.as_bytes(),
        )?))
    }

    /// Issues an enrolment certificate that is valid now.
    ///
    /// # Errors
    /// If the prefix is invalid.
    pub fn issue_enrolment(&self, prefix: &str) -> Result<Arc<Credentials>> {
        let (validity, terms) = (Validity::days(DAYS)?, certs::Terms::default());
        let issued = self.authority.issue_enrolment(
            &prefix.parse()?,
            &validity,
            certs::KeyKind::default(),
            &terms,
        )?;
        let [ca, cert, key] =
            [self.authority.ca_pem(), &issued.cert_pem, &issued.key_pem].map(str::as_bytes);
        Ok(Arc::new(Credentials::from_join_file(
            Path::new("enrol.join"),
            ca,
            cert,
            key,
        )?))
    }

    /// Issues a certificate with any names, as another tool could do with the authority's key. It is valid now, for
    /// clients and servers.
    ///
    /// # Errors
    /// If a name cannot be encoded in a certificate.
    pub fn mint(&self, uris: &[&str], dns: &[&str]) -> Result<Minted> {
        mint(&self.issuer()?, &[], &FOR_BOTH, uris, dns)
    }

    /// As [`Pki::mint`], only for servers.
    ///
    /// # Errors
    /// If a name cannot be encoded in a certificate.
    pub fn mint_server(&self, uris: &[&str], dns: &[&str]) -> Result<Minted> {
        mint(
            &self.issuer()?,
            &[],
            &[ExtendedKeyUsagePurpose::ServerAuth],
            uris,
            dns,
        )
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>> {
        // The authority can only write its key to a file.
        let dir = tempfile::tempdir()?;
        let [_, key] = self.authority.save(dir.path())?;
        let key = KeyPair::from_pem(&std::fs::read_to_string(key)?)?;
        Ok(Issuer::from_ca_cert_pem(self.authority.ca_pem(), key)?)
    }

    /// As [`Pki::mint`], but signed with the key of a new leaf certificate, which is not an authority.
    ///
    /// # Errors
    /// If a name cannot be encoded in a certificate.
    pub fn mint_below(&self, kind: Kind, name: &str, uris: &[&str]) -> Result<Minted> {
        let request = Request::new(kind, name.parse()?, Validity::days(DAYS)?);
        let issued = self.authority.issue(&request)?;
        let leaf = CertificateDer::from_pem_slice(issued.cert_pem.as_bytes())?;
        let issuer = Issuer::from_ca_cert_der(&leaf, KeyPair::from_pem(&issued.key_pem)?)?;
        mint(&issuer, std::slice::from_ref(&leaf), &FOR_BOTH, uris, &[])
    }

    /// Issues an identity, and writes `ca.pem`, `NAME.pem` and `NAME.key` to `dir`. Returns the path of `NAME.pem`.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn write(&self, dir: &Path, kind: Kind, name: &str) -> Result<PathBuf> {
        let request = Request::new(kind, name.parse()?, Validity::days(DAYS)?);
        let [cert, _] = self.authority.issue(&request)?.save(dir)?;
        std::fs::write(dir.join("ca.pem"), self.authority.ca_pem())?;
        Ok(cert)
    }
}

/// Issues a certificate of 90 days, of which `days_left` remain. That of a proxy also has the names `lb.example.com`
/// and `127.0.0.1`.
///
/// # Errors
/// If the name or the number is invalid.
pub fn issue_aged(authority: &Authority, kind: Kind, name: &str, days_left: u32) -> Result<Issued> {
    // An authority issues nothing that starts before itself, so this needs an older one with the same name and key.
    let dir = tempfile::tempdir()?;
    let [_, key] = authority.save(dir.path())?;
    let key = std::fs::read_to_string(key)?;
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, "mesh authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let uri = format!("spiffe://{}", authority.cluster());
    params.subject_alt_names = vec![SanType::URI(uri.try_into()?)];
    let older = params.self_signed(&KeyPair::from_pem(&key)?)?.pem();
    let older = Authority::from_pem(older.as_bytes(), key.as_bytes())?;

    let end = Validity::days(days_left)?.not_after();
    let validity = Validity::between(end - i64::from(DAYS) * 86_400, end)?;
    let mut request = Request::new(kind, name.parse()?, validity);
    if kind == Kind::Proxy {
        request.dns.push("lb.example.com".into());
        request.ips.push([127, 0, 0, 1].into());
    }
    Ok(older.issue(&request)?)
}

/// Returns the join file of an agent whose certificate expires in five days.
///
/// # Errors
/// If the name is invalid.
pub fn overdue_join_file(authority: &Authority, name: &str, proxy: &str) -> Result<String> {
    let issued = issue_aged(authority, Kind::Agent, name, 5)?;
    let ca = authority.ca_pem().to_owned();
    Ok(JoinFile::new(vec![proxy.into()], ca, issued.cert_pem, issued.key_pem).to_text("")?)
}

/// A certificate with its key, for clients and servers.
pub type Minted = Arc<SingleCertAndKey>;

const FOR_BOTH: [ExtendedKeyUsagePurpose; 2] = [
    ExtendedKeyUsagePurpose::ClientAuth,
    ExtendedKeyUsagePurpose::ServerAuth,
];

fn mint(
    issuer: &Issuer<'_, KeyPair>,
    issuers: &[CertificateDer<'static>],
    usages: &[ExtendedKeyUsagePurpose],
    uris: &[&str],
    dns: &[&str],
) -> Result<Minted> {
    let mut params = CertificateParams::default();
    for uri in uris {
        params
            .subject_alt_names
            .push(SanType::URI((*uri).try_into()?));
    }
    for name in dns {
        params
            .subject_alt_names
            .push(SanType::DnsName((*name).try_into()?));
    }
    params.extended_key_usages = usages.to_vec();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut chain = vec![params.signed_by(&key, issuer)?.der().clone()];
    chain.extend_from_slice(issuers);
    let key = PrivateKeyDer::try_from(key.serialize_der()).map_err(anyhow::Error::msg)?;
    let key = certs::provider().key_provider.load_private_key(key)?;
    Ok(Arc::new(SingleCertAndKey::from(CertifiedKey::new(
        chain, key,
    ))))
}
