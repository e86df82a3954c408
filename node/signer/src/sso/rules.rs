//! Derives the name and the groups of a user from verified claims.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::BASE32_NOPAD;
use mesh_api::jws::{Claims, text_of};
use mesh_api::sso::{PERSON_PREFIX, TestVerdict, Tested};
use mesh_config::{RequiredClaims, SsoKeys, truncated};
use mesh_io::message::shortened;
use mesh_proto::name::{Cluster, LABEL_BYTES_MAX, NodeName, USER_GROUPS_MAX, UserGroup};
use serde_json::Value;

use super::token;

const EMAIL: &str = "email";
const EMAIL_VERIFIED: &str = "email_verified";

const GOOGLE: &str = "https://accounts.google.com";

/// The domains in which only Google creates addresses.
const GMAIL_DOMAINS: [&str; 2] = ["gmail.com", "googlemail.com"];

/// The characters of the hash in a name. They have 80 bits, so no person can choose a value with the hash of another.
const HASH_CHARS: usize = 16;

/// The longest quoted claim and the longest explanation, in bytes. The client shows 1024, and the contact comes last.
const VALUE_BYTES_MAX: usize = 200;
const EXPLANATION_BYTES_MAX: usize = 600;

/// The most bytes of all values in the report of a test. Escaping can double them.
const REPORT_BYTES_MAX: usize = 32 << 10;

/// The longest email address (RFC 5321, section 4.5.3.1.3), in bytes.
const ADDRESS_BYTES_MAX: usize = 254;

/// The claims from which a person's name and groups are derived.
pub(super) fn claims_of_people(keys: &SsoKeys) -> BTreeSet<&str> {
    let of_rules = keys.group.iter().flat_map(|rule| rule.claims.keys());
    let mut names: BTreeSet<&str> = of_rules
        .chain([&keys.name_claim])
        .map(String::as_str)
        .collect();
    if names.contains(&EMAIL) && !keys.trust_email {
        names.insert(EMAIL_VERIFIED);
    }
    names
}

/// The claims that the rules for the issuer of a job's token require.
pub(super) fn claims_of_jobs<'a>(keys: &'a SsoKeys, claims: &Claims) -> BTreeSet<&'a str> {
    let rules = keys.workload.iter();
    rules
        .filter(|rule| token::has_issuer(claims, &rule.issuer))
        .flat_map(|rule| rule.claims.keys().map(String::as_str))
        .collect()
}

/// Like [`explain`], the report of a test has no value of a rule.
pub(super) fn report(used: &BTreeSet<&str>, claims: &Claims, verdict: TestVerdict) -> Tested {
    let entry = |name: &&str| {
        let text = |value: &Value| shortened(value.to_string(), REPORT_BYTES_MAX / used.len());
        ((*name).to_owned(), find(claims, name).map(text))
    };
    let names = claims.keys().map(String::as_str);
    let others: Vec<_> = names.filter(|name| !used.contains(name)).collect();
    Tested {
        claims: used.iter().map(entry).collect(),
        other_claims: shortened(others.join(", "), EXPLANATION_BYTES_MAX),
        verdict,
    }
}

/// Whether the claims lack one that the config needs, so that `userinfo` must be requested.
pub(super) fn is_incomplete(keys: &SsoKeys, claims: &Claims) -> bool {
    claims_of_people(keys)
        .iter()
        .any(|name| find(claims, name).is_none())
}

/// Returns the person's email address, if applications can rely on it.
pub(super) fn address<'a>(keys: &SsoKeys, claims: &'a Claims) -> Option<&'a str> {
    let is_valid =
        |text: &&str| text.len() <= ADDRESS_BYTES_MAX && !text.contains(char::is_control);
    text_of(claims, EMAIL).filter(|text| is_valid(text) && is_verified(keys, claims))
}

fn is_verified(keys: &SsoKeys, claims: &Claims) -> bool {
    keys.trust_email || (has(claims, EMAIL_VERIFIED, "true") && !is_foreign_to_google(claims))
}

/// Whether a private Google account has an address that Google does not manage. Google has verified it only once, so it
/// may belong to another person by now. Only the accounts of a Workspace have the claim `hd`.
fn is_foreign_to_google(claims: &Claims) -> bool {
    let is_gmail = text_of(claims, EMAIL)
        .and_then(|address| address.rsplit_once('@'))
        .is_some_and(|(_, domain)| GMAIL_DOMAINS.contains(&domain.to_ascii_lowercase().as_str()));
    token::has_issuer(claims, GOOGLE) && text_of(claims, "hd").is_none() && !is_gmail
}

/// Adds the claims of `userinfo` that the token lacks.
pub(super) fn complete(claims: &mut Claims, mut userinfo: Claims) -> Result<(), String> {
    if userinfo.get("sub") != claims.get("sub") {
        return Err("the provider's userinfo has another subject (sub) than the token".into());
    }
    // A confirmation counts only for the address beside it.
    if !claims.contains_key(EMAIL) {
        claims.remove(EMAIL_VERIFIED);
    } else if claims.get(EMAIL) != userinfo.get(EMAIL) {
        userinfo.remove(EMAIL_VERIFIED);
    }
    for (name, value) in userinfo {
        claims.entry(name).or_insert(value);
    }
    Ok(())
}

/// Returns the name and the groups of a person.
pub(super) fn person(
    keys: &SsoKeys,
    claims: &Claims,
) -> Result<(NodeName, Vec<UserGroup>), String> {
    let mut claims = claims.clone();
    if !is_verified(keys, &claims) && claims.remove(EMAIL).is_some() && keys.name_claim == EMAIL {
        return Err(if has(&claims, EMAIL_VERIFIED, "true") {
            "the address is that of a private Google account (the claim hd is missing): log in with an account of the Workspace"
        } else if claims.contains_key(EMAIL_VERIFIED) {
            "the provider has not verified the address (email_verified is not true), and sso.trust_email is not set"
        } else {
            "the claim email_verified is missing, and sso.trust_email is not set"
        }
        .into());
    }
    let claim = &keys.name_claim;
    let account = find(&claims, claim).and_then(Value::as_str);
    let account = account.filter(|text| !text.is_empty()).ok_or_else(|| {
        format!("the claim {claim} is missing (see sso.name_claim and sso.scopes)")
    })?;
    let name = user_name(account, keys.domain.as_ref(), &keys.other_domains)?;

    let rules = keys.group.iter();
    let groups: BTreeSet<&UserGroup> = rules
        .filter(|rule| matches(&rule.claims, &claims))
        .map(|rule| &rule.name)
        .collect();
    let account = truncated(account);
    if groups.is_empty() {
        let why = explain(&mut keys.group.iter().map(|rule| &rule.claims), &claims);
        return Err(format!("{account} is in no group of the mesh: {why}"));
    }
    if groups.len() > USER_GROUPS_MAX {
        return Err(format!(
            "{account} is in {} groups of [[sso.group]], over the limit of {USER_GROUPS_MAX}",
            groups.len()
        ));
    }
    Ok((name, groups.into_iter().cloned().collect()))
}

/// Returns the name of the person with this email address, if the address alone determines it.
pub(crate) fn name_of_address(keys: &SsoKeys, address: &str) -> Result<NodeName, String> {
    if keys.issuer.is_none() {
        return Err("the signer has no single sign-on for people (sso.issuer)".into());
    }
    let name = user_name(address, keys.domain.as_ref(), &keys.other_domains)?;
    if keys.name_claim != EMAIL {
        return Err(format!(
            "names come from the claim {} (sso.name_claim), so it is user:{name} only if that claim equals the address",
            keys.name_claim
        ));
    }
    Ok(name)
}

/// Whether the claims have all required values.
pub(super) fn matches(required: &RequiredClaims, claims: &Claims) -> bool {
    let mut entries = required.iter();
    entries.all(|(name, value)| has(claims, name, value))
}

/// Explains why no rule matches. It quotes only the claims, and no value of a rule.
pub(super) fn explain(rules: &mut dyn Iterator<Item = &RequiredClaims>, claims: &Claims) -> String {
    let failed: BTreeSet<&String> = rules
        .flatten()
        .filter(|(name, value)| !has(claims, name, value))
        .map(|(name, _)| name)
        .collect();
    if failed.is_empty() {
        return "the signer has no rule".into();
    }
    let describe = |name: &String| match find(claims, name) {
        Some(value) => {
            let value = shortened(value.to_string(), VALUE_BYTES_MAX);
            format!("no rule matches the claim {name}, which is {value}")
        }
        // Entra ID refers to an API instead.
        None if claims
            .get("_claim_names")
            .is_some_and(|names| names.get(name).is_some()) =>
        {
            format!(
                "the provider has omitted the claim {name}, because the person has too many groups (let it send only those assigned to the application)"
            )
        }
        None => format!("the claim {name} is missing"),
    };
    let texts: Vec<String> = failed.into_iter().map(describe).collect();
    shortened(texts.join(", and "), EXPLANATION_BYTES_MAX)
}

/// Returns the issuer, the subject and the email address, for the log.
pub(super) fn account(claims: &Claims) -> [Option<String>; 3] {
    let [issuer, subject, email] = ["iss", "sub", EMAIL].map(|name| text_of(claims, name));
    [issuer.or(Some("")), subject.or(Some("")), email]
        .map(|text| Some(shortened(text?.to_owned(), 512)))
}

fn has(claims: &Claims, name: &str, wanted: &str) -> bool {
    let is_wanted = |value: &Value| match value {
        Value::String(text) if name == EMAIL => text.eq_ignore_ascii_case(wanted),
        Value::String(text) => text == wanted,
        Value::Bool(value) => wanted.parse() == Ok(*value),
        Value::Number(number) => number.to_string() == wanted,
        Value::Null | Value::Array(_) | Value::Object(_) => false,
    };
    match find(claims, name) {
        Some(Value::Array(values)) => values.iter().any(is_wanted),
        Some(value) => is_wanted(value),
        None => false,
    }
}

/// A dot in `name` belongs to the name of a claim, or separates nested ones: `kubernetes.io.namespace` has both.
fn find<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    let nested = || {
        name.match_indices('.')
            .find_map(|(dot, _)| find(claims.get(&name[..dot])?.as_object()?, &name[dot + 1..]))
    };
    claims
        .get(name)
        .filter(|value| !value.is_null())
        .or_else(nested)
}

/// Maps an account to a name that no other account gets. With `domain`, the account is an address, whose case does
/// not count.
fn user_name(
    account: &str,
    domain: Option<&Cluster>,
    other_domains: &[Cluster],
) -> Result<NodeName, String> {
    // Only ASCII, because Unicode maps other letters to the same small ones.
    let lower = account.to_ascii_lowercase();
    let local_part = |domain: &Cluster| {
        let (local, own) = lower.rsplit_once('@')?;
        (!local.is_empty() && own.eq_ignore_ascii_case(domain.as_str())).then_some(local)
    };
    let (readable, original) = match (domain, domain.and_then(local_part)) {
        (None, _) => (&*lower, account.to_owned()),
        (Some(_), Some(local)) => (local, local.to_owned()),
        // A local part can resemble a whole address, but has no capitals here.
        (Some(_), None)
            if other_domains
                .iter()
                .any(|domain| local_part(domain).is_some()) =>
        {
            (&*lower, format!("ADDRESS:{lower}"))
        }
        (Some(domain), None) => {
            return Err(format!(
                "{} is not an address of the domain {domain} (sso.domain), or of one in sso.other_domains",
                truncated(account)
            ));
        }
    };
    let words = readable.split(|letter: char| !letter.is_ascii_alphanumeric());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let mut name = format!("{PERSON_PREFIX}{}", words.join("-"));
    // Only these names have two hyphens in a row, so none equals a name without a hash.
    if words.join(".") != original || name.len() > LABEL_BYTES_MAX {
        let hash = BASE32_NOPAD.encode(digest(&SHA256, original.as_bytes()).as_ref());
        name.truncate(LABEL_BYTES_MAX - HASH_CHARS - 2);
        name = format!("{name}--{}", hash[..HASH_CHARS].to_ascii_lowercase());
    }
    name.parse().map_err(|error| format!("{error}"))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    sso_user_name,
    ["a.b\na-b", "Ann\nann", "é\n.", "a..b\na--b"],
    |text: &str| {
        if let Some((one, other)) = text.split_once('\n')
            && !one.is_empty()
            && !other.is_empty()
        {
            let names = [one, other].map(|account| user_name(account, None, &[]));
            assert!(names[0].is_ok() && (names[0] == names[1]) == (one == other));
            if let (Ok(own), Ok(second)) = ("a.test".parse::<Cluster>(), "b.test".parse()) {
                let others = [second];
                let names = [format!("{one}@a.test"), format!("{other}@b.test")]
                    .map(|address| user_name(&address, Some(&own), &others));
                assert!(names[1].is_ok() && names[0] != names[1]);
            }
        }
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    sso_userinfo,
    [r#"[{"sub":"s","email":"a@a.test"},{"sub":"s","email":"b@a.test","email_verified":true}]"#],
    |data: &[u8]| {
        let Ok([token, userinfo]) = serde_json::from_slice::<[Claims; 2]>(data) else {
            return;
        };
        let mut claims = token.clone();
        if complete(&mut claims, userinfo.clone()).is_err() {
            return;
        }
        assert!(
            token
                .iter()
                .all(|(name, value)| name == EMAIL_VERIFIED || claims.get(name) == Some(value))
        );
        let confirms = |source: &Claims| {
            [EMAIL, EMAIL_VERIFIED]
                .iter()
                .all(|name| source.get(*name) == claims.get(*name))
        };
        assert!(!claims.contains_key(EMAIL_VERIFIED) || confirms(&token) || confirms(&userinfo));
    }
);

#[cfg(test)]
mod tests;
