//! The keys and user certificates of OpenSSH that belong to a login by single sign-on. All keys are Ed25519.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use mesh_proto::name::{NodeName, UserGroup};
use ssh_key::certificate::{Builder, CertType};
use ssh_key::private::Ed25519Keypair;
use ssh_key::public::Ed25519PublicKey;
use ssh_key::{Certificate, LineEnding, PrivateKey, PublicKey};

use crate::Validity;

/// The defaults of ssh-keygen, which give a certificate the rights of an ordinary key. sshd can restrict them.
const EXTENSIONS: [&str; 5] = [
    "permit-X11-forwarding",
    "permit-agent-forwarding",
    "permit-port-forwarding",
    "permit-pty",
    "permit-user-rc",
];

/// The private key of the ssh CA, or of a login.
#[derive(Clone, PartialEq, Eq)]
pub struct SshKey {
    key: Arc<PrivateKey>,
    public: SshPublicKey,
}

/// Its text is `ssh-ed25519` and the key, without a comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshPublicKey {
    key: Ed25519PublicKey,
    text: String,
}

/// A user certificate.
#[derive(Debug)]
pub struct SshCertificate {
    /// One line, without its end.
    pub text: String,
    /// The number that sshd logs.
    pub serial: u64,
}

/// Why a text is not the expected key. It continues the name of the file, and never quotes the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSshKey(&'static str);

/// A key or a certificate could not be created.
#[derive(Debug, thiserror::Error)]
#[error("cannot create a key or a certificate for ssh: {0}")]
pub struct SshIssueError(String);

impl SshKey {
    /// Creates a key.
    ///
    /// # Errors
    /// Returns an error if the system has no random numbers.
    pub fn generate() -> Result<Self, SshIssueError> {
        Self::new(Ed25519Keypair::from_seed(&random()?).into()).map_err(failed)
    }

    fn new(key: PrivateKey) -> Result<Self, InvalidSshKey> {
        Ok(Self {
            public: SshPublicKey::new(key.public_key())?,
            key: Arc::new(key),
        })
    }

    /// Returns the content of the key's file.
    ///
    /// # Errors
    /// Returns an error if the key cannot be encoded.
    pub fn to_text(&self) -> Result<String, SshIssueError> {
        let text = self.key.to_openssh(LineEnding::LF).map_err(failed)?;
        Ok(text.as_str().to_owned())
    }

    /// The public half.
    #[must_use]
    pub fn public(&self) -> &SshPublicKey {
        &self.public
    }

    /// Issues a certificate with the principals `user:NAME` and `group:NAME`.
    ///
    /// sshd can take an empty list for all accounts, a bare name for that of an account, and a comma for a separator.
    /// The prefixes and the types of the names rule these out.
    ///
    /// # Errors
    /// Returns an error if the system has no random numbers, or if `validity` begins before 1970.
    pub fn certify(
        &self,
        key: &SshPublicKey,
        name: &NodeName,
        groups: &[UserGroup],
        validity: &Validity,
    ) -> Result<SshCertificate, SshIssueError> {
        let start = u64::try_from(validity.not_before()).map_err(failed)?;
        let end = u64::try_from(validity.not_after()).map_err(failed)?;
        let (nonce, serial) = (random::<32>()?, u64::from_be_bytes(random()?));
        let sign = || -> ssh_key::Result<String> {
            let mut builder = Builder::new(nonce, key.key, start, end)?;
            builder.serial(serial)?.cert_type(CertType::User)?;
            builder.key_id(name.as_str())?;
            builder.valid_principal(format!("user:{name}"))?;
            for group in groups {
                builder.valid_principal(format!("group:{group}"))?;
            }
            for extension in EXTENSIONS {
                builder.extension(extension, "")?;
            }
            builder.sign(&*self.key)?.to_openssh()
        };
        let text = sign().map_err(failed)?;
        Ok(SshCertificate { text, serial })
    }
}

impl FromStr for SshKey {
    type Err = InvalidSshKey;

    fn from_str(text: &str) -> Result<Self, InvalidSshKey> {
        let key = PrivateKey::from_openssh(text.trim())
            .map_err(|_| InvalidSshKey("is not a private Ed25519 key of OpenSSH"))?;
        if key.is_encrypted() {
            return Err(InvalidSshKey("has a passphrase"));
        }
        Self::new(key)
    }
}

impl fmt::Debug for SshKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SshKey({})", self.public)
    }
}

impl SshPublicKey {
    fn new(key: &PublicKey) -> Result<Self, InvalidSshKey> {
        let invalid = InvalidSshKey("is not an Ed25519 key");
        let key = *key.key_data().ed25519().ok_or(invalid)?;
        let text = PublicKey::from(key).to_openssh().map_err(|_| invalid)?;
        Ok(Self { key, text })
    }

    /// Whether `line` is a user certificate for this key. It does not check the issuer.
    #[must_use]
    pub fn is_subject_of(&self, line: &str) -> bool {
        !line.contains(char::is_control)
            && Certificate::from_openssh(line).is_ok_and(|certificate| {
                certificate.cert_type() == CertType::User
                    && certificate.public_key().ed25519() == Some(&self.key)
            })
    }
}

impl FromStr for SshPublicKey {
    type Err = InvalidSshKey;

    fn from_str(text: &str) -> Result<Self, InvalidSshKey> {
        let text = text.trim();
        if text.contains("PRIVATE KEY-----") {
            return Err(InvalidSshKey("is a private key"));
        }
        match PublicKey::from_openssh(text) {
            Ok(key) if !text.contains('\n') => Self::new(&key),
            Ok(_) | Err(_) => Err(InvalidSshKey("is not one public key of OpenSSH")),
        }
    }
}

impl fmt::Display for SshPublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn random<const BYTES: usize>() -> Result<[u8; BYTES], SshIssueError> {
    let mut bytes = [0; BYTES];
    aws_lc_rs::rand::fill(&mut bytes).map_err(failed)?;
    Ok(bytes)
}

fn failed(error: impl fmt::Display) -> SshIssueError {
    SshIssueError(error.to_string())
}

/// A private key, its public key, and a certificate.
#[cfg(any(test, mesh_fuzz))]
fn example(index: usize) -> Option<String> {
    let key = SshKey::generate().ok()?;
    let (name, validity) = ("a".parse().ok()?, Validity::between(1, 2).ok()?);
    let certificate = key.certify(key.public(), &name, &[], &validity).ok()?;
    let texts = [key.to_text().ok()?, key.public.text, certificate.text];
    texts.into_iter().nth(index)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    ssh_keys,
    [
        example(0).unwrap_or_default(),
        example(1).unwrap_or_default() + " a comment",
        example(2).unwrap_or_default()
    ],
    |text: &str| {
        let of_private = text.parse::<SshKey>().map(|key| key.public);
        if let Ok(key) = of_private.or_else(|_| text.parse()) {
            assert_eq!(key.text.split(char::is_whitespace).count(), 2);
            assert_eq!(key.text.parse::<SshPublicKey>(), Ok(key));
        }
        std::hint::black_box(Certificate::from_openssh(text).is_ok());
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn principals_are_never_missing_bare_or_lists() {
        let [ca, key] = [(); 2].map(|()| SshKey::generate().unwrap());
        let (name, validity) = ("root".parse().unwrap(), Validity::between(5, 9).unwrap());
        for (groups, expected) in [
            (vec![], &["user:root"][..]),
            (vec!["root".parse().unwrap()], &["user:root", "group:root"]),
        ] {
            let issued = ca.certify(key.public(), &name, &groups, &validity).unwrap();
            let read = Certificate::from_openssh(&issued.text).unwrap();
            assert_eq!(read.valid_principals(), expected);
            assert_eq!((read.valid_after(), read.valid_before()), (5, 9));
            assert!(key.public().is_subject_of(&issued.text));
            assert!(!ca.public().is_subject_of(&issued.text));
        }
        assert!("a,root".parse::<NodeName>().is_err() && "a,root".parse::<UserGroup>().is_err());
    }
}
