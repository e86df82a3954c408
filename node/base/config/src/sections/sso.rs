//! `[sso]`: the provider at which people log in, and the rules by which the signer issues their certificates.

#[cfg_attr(not(any(test, feature = "ssh")), path = "sso/ssh_unsupported.rs")]
mod ssh;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use mesh_api::jws::KeySet;
use mesh_api::sso::{JOB_PREFIX, Redirect, SERVICE, secure_url};
use mesh_proto::name::{Cluster, LABEL_BYTES_MAX, NodeName, USER_GROUPS_MAX, UserGroup};
use mesh_proto::remedy::Remedy;
use serde_json::Value;

use self::ssh::{SshKey, ssh_key_file};
use super::agent::ServiceSection;
use super::authorities::Authorities;
use crate::checker::Checker;
use crate::declare::{section, settings};
use crate::errors::quoted;
use crate::full_key::{Table, key};
use crate::key::Shape;
use crate::setting::Setting;
use crate::values::{
    boolean, duration, name, parsed, path, proxy_addresses, seconds, string, table,
};

const HOUR: u64 = 3600;

/// The most claims of one rule.
const CLAIMS_MAX: usize = 16;

/// The most rules of each kind.
const RULES_MAX: usize = 1024;

/// The largest file with a secret or with keys, in bytes.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The claims that every token of an issuer has, or that its holder chooses. They identify no job.
const COMMON_CLAIMS: [&str; 2] = ["iss", "aud"];

section! {
    SsoSection, stored in SsoKeys {
        /// The OpenID Connect provider at which people log in, exactly as its tokens name it.
        issuer: Option<String> = None => issuer().optional().example(r#""https://id.example.com""#).live(),
        /// The id of the mesh at that provider.
        client_id: Option<String> = None => line("client id").optional().example(r#""mesh""#).live(),
        /// A file with the client's secret, if the provider requires one.
        client_secret_file: Option<SecretFile> = None => secret_file().optional().live(),
        /// The id of a second client at the provider, with which people log in at sites.
        web_client_id: Option<String> = None => line("client id").optional().example(r#""mesh-web""#).live(),
        /// A file with the secret of that client, which must have one.
        web_client_secret_file: Option<SecretFile> = None => secret_file().optional().live(),
        /// The issuer of that client, if the provider has one for each client.
        web_issuer: Option<String> = None =>
            issuer().optional().if_absent("`issuer`").example(r#""https://id.example.com/mesh-web/""#).live(),
        /// Further authorities of the issuers' HTTPS certificates, besides those of the system.
        ca: Option<Authorities> = None => authorities().optional().live(),
        /// The domain of people's addresses.
        ///
        /// `alice@example.com` becomes the user `sso-alice`. It is required if `name_claim` is `email`.
        domain: Option<Cluster> = None => name("a domain").optional().example(r#""example.com""#).live(),
        /// Further domains of addresses; the signer refuses all others.
        ///
        /// The [names](sso-providers.md#names) of their people end with a hash.
        other_domains: Vec<Cluster> = Vec::new() => name("a domain")
            .list()
            .at_most(256, "derive names from a claim without a domain (sso.name_claim)")
            .example(r#"["example.org"]"#)
            .live(),
        /// The proxies that a login uses.
        proxies: Vec<String> = Vec::new() => proxy_addresses(16).example(r#"["proxy.example.com:7443"]"#).live(),
        /// The scopes that a login requests, besides `openid`.
        scopes: Vec<String> = vec!["email".into(), "profile".into()] => scope()
            .list()
            .at_most(32, "request only those with the claims of the rules")
            .shown_if_empty()
            .example(r#"["email", "groups"]"#)
            .live(),
        /// The host and the port of the redirect address: `127.0.0.1:PORT` or `localhost:PORT`.
        redirect: Redirect = Redirect::DEFAULT =>
            parsed("a loopback address", |remedy| remedy).example(r#""localhost:7446""#).live(),
        /// The claim from which a person's name is derived; only administrators may be able to change it.
        name_claim: String = "email".into() => line("claim").example(r#""preferred_username""#).live(),
        /// Whether addresses count without `email_verified`; only for an issuer with a single tenant.
        trust_email: bool = false => boolean().live(),
        /// The validity of a person's certificate.
        lifetime: Duration = seconds(12 * HOUR) => duration(seconds(1)..=seconds(7 * 24 * HOUR)).live(),
        /// Whether people may log in without a browser, with `mesh login --device`.
        ///
        /// Such a login [can be phished](security.md#single-sign-on).
        device: bool = false => boolean().live(),
        /// The private key of an ssh CA, with which each login also gets an [ssh certificate](ssh.md).
        ///
        /// It is an Ed25519 key of OpenSSH without a passphrase.
        ssh_ca_file: Option<SshKey> = None => ssh_key_file().optional().live(),
        /// The contact that refusals name.
        contact: Option<String> = None =>
            line("text").optional().if_absent("the cluster's operator").example(r#""it@example.com""#).live(),
        /// Puts people into a group; a person without a group cannot log in.
        group: Vec<GroupRule> = Vec::new() => table::<GroupSection>()
            .list()
            .at_most(RULES_MAX, "combine the groups at the provider")
            .if_absent("none")
            .live()
            .and_then(|_, _, rules| rules.into_iter().map(GroupSection::build).collect()),
        /// Lets a job log in with a token of its platform, for one hour.
        workload: Vec<JobRule> = Vec::new() => table::<JobSection>()
            .list()
            .at_most(RULES_MAX, "let several jobs share a rule")
            .if_absent("none")
            .live()
            .and_then(|_, _, rules| rules.into_iter().map(JobSection::build).collect()),
    }
}

impl Table for GroupRule {
    type Section = GroupSection;
}

impl Table for JobRule {
    type Section = JobSection;
}

settings! {
    /// Puts the people with some claims into a group.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct GroupRule from GroupSection;

    required {
        /// The group, which grants name as `group:NAME`; several rules may have the same.
        name: UserGroup => name("a group").example(r#""ops""#).live(),
        /// The claims that a person must all have.
        ///
        /// A claim that is a list must contain the value. A name with dots also selects a nested claim.
        claims: RequiredClaims => claims().example(r#"{ groups = "platform-ops" }"#).live(),
    }
}

settings! {
    /// Accepts the tokens of a job.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct JobRule from JobSection;

    required {
        /// The name of the job, which becomes the user `job-NAME`.
        name: NodeName => job_name().example(r#""deploy""#).live(),
        /// The issuer of its tokens, exactly as they name it.
        issuer: String => issuer().example(r#""https://token.actions.githubusercontent.com""#).live(),
        /// The claims that a token must all have; its audience must be the cluster's name.
        claims: RequiredClaims => claims().example(r#"{ repository_id = "4711" }"#).live(),
    }
    optional {
        /// The groups of the job.
        groups: Vec<UserGroup> = Vec::new() => name("a group")
            .list()
            .at_most(USER_GROUPS_MAX, "give rights to the user `job-NAME` instead")
            .example(r#"["deployers"]"#)
            .live(),
        /// A file with the issuer's public keys as a JWK set, if the signer cannot fetch them.
        jwks_file: Option<KeySet> = None => key_set_file().optional().live(),
    }
}

/// The names of claims, and their values as text.
pub type RequiredClaims = BTreeMap<String, String>;

/// The content of a file with one secret, such as `client_secret_file`.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretFile(pub String);

impl fmt::Debug for SecretFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretFile")
    }
}

impl SsoKeys {
    /// Whether a signer offers `service:sso`.
    pub fn is_enabled(&self) -> bool {
        self.issuer.is_some() || !self.workload.is_empty()
    }

    /// Whether people or jobs can have this issuer.
    pub fn has_issuer(&self, issuer: &str) -> bool {
        let of_jobs = self.workload.iter().map(|rule| &rule.issuer);
        let mut all = of_jobs.chain(&self.issuer).chain(&self.web_issuer);
        all.any(|known| known == issuer)
    }

    /// Returns the key whose change to `new` gives people other names.
    pub fn renaming_key(&self, new: &Self) -> Option<&'static str> {
        let has_other_issuer = self.issuer.as_ref()? != new.issuer.as_ref()?;
        if self.name_claim != new.name_claim {
            Some("sso.name_claim")
        } else if self.domain != new.domain {
            Some("sso.domain")
        } else {
            // Only addresses are the same at every provider.
            (has_other_issuer && new.domain.is_none()).then_some("sso.issuer")
        }
    }

    /// Checks the rules between keys. Removing the last rule is no error, because that would keep it in force.
    pub(super) fn validate(&self, check: &mut Checker<'_>, services: &[ServiceSection]) {
        if self.issuer.is_some() {
            self.validate_people(check);
            self.validate_web_client(check);
        } else if !self.group.is_empty() || self.workload.is_empty() {
            check.warn(&key!(sso), "lets no person log in: set sso.issuer");
        }
        if !self.is_enabled() {
            return;
        }
        if self.proxies.is_empty() {
            let remedy = "write the addresses that users dial, as in [\"proxy.example.com:7443\"]";
            check.missing::<()>(&key!(sso.proxies), remedy);
        }
        ServiceSection::reserve(check, services, SERVICE, "[sso]");
    }

    fn validate_web_client(&self, check: &mut Checker<'_>) {
        if self.web_client_id.is_none() {
            if self.web_client_secret_file.is_some() || self.web_issuer.is_some() {
                check.warn(
                    &key!(sso),
                    "lets no person log in at sites: set sso.web_client_id",
                );
            }
            return;
        }
        if self.web_client_secret_file.is_none() {
            let remedy = "name a file with the secret of sso.web_client_id";
            check.missing::<()>(&key!(sso.web_client_secret_file), remedy);
        }
        let has_own_issuer = self.web_issuer.is_some() && self.web_issuer != self.issuer;
        // One registration can have several issuers.
        if self.web_client_id == self.client_id {
            check.error(
                &key!(sso.web_client_id),
                "is the client of `mesh login`, whose codes no proxy may see",
                "register a second client at the provider",
            );
        }
        if has_own_issuer && self.name_claim == "sub" {
            check.error(
                &key!(sso.name_claim),
                "is sub, which can differ between sso.issuer and sso.web_issuer",
                "use a claim that is the same at both, such as email",
            );
        }
    }

    fn validate_people(&self, check: &mut Checker<'_>) {
        if self.client_id.is_none() {
            check.missing::<()>(&key!(sso.client_id), "write the id that the provider shows");
        }
        if self.domain.is_none() && (self.name_claim == "email" || !self.other_domains.is_empty()) {
            let remedy = "write the domain of people's addresses, as in \"example.com\"";
            check.missing::<()>(&key!(sso.domain), remedy);
        }
        if self.group.is_empty() {
            check.warn(
                &key!(sso),
                Remedy::from("lets no person log in: add ").list_section("sso.group"),
            );
        }
    }
}

fn issuer() -> Setting<String> {
    string("https URL", |check, key, text| {
        let remedy = match secure_url(text) {
            Some(_) if text.contains("/.well-known/") => "leave out /.well-known/ and the rest",
            Some(_) if !text.contains(['?', '#']) => return Some(text.to_owned()),
            Some(_) | None => {
                "write an https URL without a query, as in \"https://id.example.com\""
            }
        };
        check.reject(key, format!("{} is not an issuer", quoted(text)), remedy)
    })
    .shown(String::clone)
}

fn line(accepts: &str) -> Setting<String> {
    string(accepts, |check, key, text| {
        if text.is_empty() || text.len() > 512 || text.contains(char::is_control) {
            return check.reject(key, "is not valid", "write one line of 1 to 512 bytes");
        }
        Some(text.to_owned())
    })
    .shown(String::clone)
}

fn scope() -> Setting<String> {
    string("scope", |check, key, text| {
        if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            let what = format!("{} is not a scope", quoted(text));
            return check.reject(key, what, "write a list, as in [\"email\", \"groups\"]");
        }
        Some(text.to_owned())
    })
    .shown(String::clone)
}

fn job_name() -> Setting<NodeName> {
    name::<NodeName>("a name")
        .and_then(|check, key, name| {
            let bytes_max = LABEL_BYTES_MAX - JOB_PREFIX.len();
            if name.as_str().len() > bytes_max {
                let remedy = format!("use at most {bytes_max} characters");
                return check.reject(key, "is too long", remedy);
            }
            Some(name)
        })
        .shown(NodeName::to_string)
}

fn claims() -> Setting<RequiredClaims> {
    let accepts = format!("table of strings, 1 to {CLAIMS_MAX}");
    let shape = Shape::Map(Box::new(Shape::String));
    Setting::new(shape, accepts, |check, key, _| {
        let claims: RequiredClaims = serde_json::from_value(check.written(key)?.clone()).ok()?;
        if claims.len() > CLAIMS_MAX {
            let what = format!("has more than {CLAIMS_MAX} entries");
            return check.reject(key, what, "remove those that are not needed");
        }
        if claims.keys().all(|name| COMMON_CLAIMS.contains(&&**name)) {
            let remedy = "require a claim that only the intended accounts have";
            return check.reject(key, "would match every token of the issuer", remedy);
        }
        // A template whose variable is not set leaves such a value.
        if let Some((name, _)) = claims.iter().find(|(_, value)| value.is_empty()) {
            return check.reject(&key.entry(name), "is empty", "write the claim's value");
        }
        Some(claims)
    })
    .shown(|claims| {
        let entries = claims.iter();
        Value::from_iter(entries.map(|(name, value)| (name.clone(), value.clone())))
    })
}

fn authorities() -> Setting<Authorities> {
    path().and_then(|check, key, path| {
        check.record_if_lost(key, &path, FILE_BYTES_MAX);
        Authorities::load(check, key, &path)
    })
}

pub(super) fn secret_file() -> Setting<SecretFile> {
    path().and_then(|check, key, path| {
        check.record_if_lost(key, &path, FILE_BYTES_MAX);
        let text = check.read_text(key, &path, FILE_BYTES_MAX)?;
        check.warn_if_readable(key, &path);
        let secret = text.trim();
        if secret.is_empty() || secret.contains('\n') {
            let what = format!("{} does not have exactly one line", path.display());
            return check.reject(key, what, "write only the secret into it");
        }
        check.check_secret(key, &path, secret);
        Some(SecretFile(secret.to_owned()))
    })
}

fn key_set_file() -> Setting<KeySet> {
    path().and_then(|check, key, path| {
        check.record_if_lost(key, &path, FILE_BYTES_MAX);
        let text = check.read_text(key, &path, FILE_BYTES_MAX)?;
        match KeySet::parse(text.as_bytes()) {
            Ok(keys) => Some(keys),
            Err(error) => check.reject(
                key,
                format!("{} {error}", path.display()),
                "save the issuer's keys, as from `kubectl get --raw /openid/v1/jwks`",
            ),
        }
    })
}
