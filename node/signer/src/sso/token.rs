//! The checks of a token's standard claims (OpenID Connect Core, section 3.1.3.7).

use certs::format_utc;
use mesh_api::jws::{Claims, text_of};
use mesh_config::truncated;
use serde_json::Value;

/// How far the clocks of issuer and signer may differ, in seconds.
const LEEWAY_SECS: i64 = 60;

/// Whether a token names this issuer. Google sometimes omits the scheme.
pub(super) fn has_issuer(claims: &Claims, issuer: &str) -> bool {
    text_of(claims, "iss")
        .is_some_and(|named| named == issuer || issuer.strip_prefix("https://") == Some(named))
}

/// Checks a token of any kind. `now` is in Unix seconds.
///
/// # Errors
/// The text continues "the token".
pub(super) fn check(claims: &Claims, issuer: &str, audience: &str, now: i64) -> Result<(), String> {
    if !has_issuer(claims, issuer) {
        return Err(unexpected(claims, "iss", "issuer", issuer));
    }
    if !audiences(claims).iter().any(|named| named == audience) {
        return Err(unexpected(claims, "aud", "audience", audience));
    }
    let clock = "check the clocks of the signer and the issuer";
    let end = time(claims, "exp")?.ok_or("has no expiry (exp)")?;
    if now.saturating_sub(LEEWAY_SECS) >= end {
        let end = format_utc(end);
        return Err(format!("expired (exp) at {end}: use a new one, or {clock}"));
    }
    for name in ["nbf", "iat"] {
        if let Some(start) = time(claims, name)?.filter(|start| *start > now + LEEWAY_SECS) {
            let start = format_utc(start);
            return Err(format!("is not valid before {start} ({name}): {clock}"));
        }
    }
    if text_of(claims, "sub").is_none_or(str::is_empty) {
        return Err("has no subject (sub)".into());
    }
    Ok(())
}

/// The further checks of a person's token. Only a login in the browser has a nonce.
pub(super) fn check_person(
    claims: &Claims,
    client_id: &str,
    nonce: Option<&str>,
) -> Result<(), String> {
    let needs_party = claims.contains_key("azp") || audiences(claims).len() > 1;
    if needs_party && text_of(claims, "azp") != Some(client_id) {
        return Err(unexpected(claims, "azp", "authorized party", client_id));
    }
    if nonce.is_some() && text_of(claims, "nonce") != nonce {
        return Err("belongs to another login (nonce)".into());
    }
    Ok(())
}

fn audiences(claims: &Claims) -> &[Value] {
    match claims.get("aud") {
        Some(Value::Array(all)) => all,
        Some(one) => std::slice::from_ref(one),
        None => &[],
    }
}

fn time(claims: &Claims, name: &str) -> Result<Option<i64>, String> {
    // A time may have a fraction.
    let secs = |value: &Value| Some(value.as_f64()? as i64);
    let invalid = || format!("has an invalid time ({name})");
    let value = claims.get(name);
    value
        .map(|value| secs(value).ok_or_else(invalid))
        .transpose()
}

fn unexpected(claims: &Claims, name: &str, noun: &str, expected: &str) -> String {
    match claims.get(name) {
        Some(found) => {
            let found = truncated(&found.to_string());
            format!("has the {noun} ({name}) {found} instead of \"{expected}\"")
        }
        None => format!("has no {noun} ({name})"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_standard_claim_is_checked() {
        for (name, value, error) in [
            ("iss", json!("id.test"), None),
            ("iss", json!("https://id.test/"), Some("(iss)")),
            ("iss", json!("http://id.test"), Some("(iss)")),
            ("iss", Value::Null, Some("(iss)")),
            ("aud", json!(["mesh"]), None),
            ("aud", json!("mesh2"), Some("(aud)")),
            ("aud", json!([]), Some("(aud)")),
            ("aud", json!(["other", "mesh"]), Some("(azp)")),
            ("azp", json!("mesh"), None),
            ("azp", json!("other"), Some("(azp)")),
            ("exp", json!(941.5), None),
            ("exp", json!(940), Some("(exp)")),
            ("exp", json!(-1e300), Some("(exp)")),
            ("exp", json!("2000"), Some("(exp)")),
            ("exp", Value::Null, Some("(exp)")),
            ("nbf", json!(1060), None),
            ("nbf", json!(1061), Some("(nbf)")),
            ("iat", json!(1e300), Some("(iat)")),
            ("sub", json!(""), Some("(sub)")),
            ("nonce", json!("m"), Some("(nonce)")),
            ("nonce", Value::Null, Some("(nonce)")),
        ] {
            let valid = json!({ "iss": "https://id.test", "aud": "mesh", "exp": 2000, "sub": "1", "nonce": "n" });
            let mut claims = valid.as_object().unwrap().clone();
            claims.insert(name.into(), value.clone());
            claims.retain(|_, value| !value.is_null());
            let result = check(&claims, "https://id.test", "mesh", 1000)
                .and_then(|()| check_person(&claims, "mesh", Some("n")));
            match error {
                None => assert_eq!(result, Ok(()), "{name} {value}"),
                Some(part) => assert!(result.unwrap_err().contains(part), "{name} {value}"),
            }
        }
    }
}
