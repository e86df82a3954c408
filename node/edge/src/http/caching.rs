//! Keeps the responses that needed a credential or an address in `allow_from` out of shared caches, such as that of a CDN
//! (RFC 9111).
//!
//! A cache recognizes only `Authorization` as a credential, and many ignore even that. The target cannot mark its own
//! responses either, because it may not know that the proxy protects it.

use http::header::{CACHE_CONTROL, HeaderMap, HeaderName, HeaderValue};
use mesh_config::HeaderEdits;

use super::headers;

/// The directives that let a shared cache store a response. With a list of headers, `private` is one of them.
const SHARING_DIRECTIVES: [&str; 3] = ["public", "s-maxage", "private"];

/// The directives with which a shared cache does not answer without the origin.
const FORBIDDING_DIRECTIVES: [&str; 3] = ["private", "no-store", "no-cache"];

const SURROGATE_CONTROL: HeaderName = HeaderName::from_static("surrogate-control");

/// Makes a response private, unless the site has chosen its `Cache-Control`. `edits` must have been applied.
pub(super) fn protect(headers: &mut HeaderMap, edits: Option<&HeaderEdits>) {
    let is_chosen = is_edited(edits, &CACHE_CONTROL) && headers.contains_key(CACHE_CONTROL);
    if !is_chosen {
        remove_sharing_directives(headers);
        set_private(headers);
    }
    if directives(headers, &CACHE_CONTROL)
        .any(|directive| is_among(directive, &FORBIDDING_DIRECTIVES))
    {
        remove_overriding_headers(headers, edits);
    }
}

/// Like [`protect`], for a person with a ticket. Her responses are private whatever the site has chosen.
pub(super) fn protect_person(headers: &mut HeaderMap, edits: Option<&HeaderEdits>) {
    set_private(headers);
    protect(headers, edits);
}

/// Adds the directive `private`, unless the response has it.
pub(super) fn set_private(headers: &mut HeaderMap) {
    replace_unclosed_directives(headers);
    if !directives(headers, &CACHE_CONTROL).any(|directive| is_among(directive, &["private"])) {
        headers::append(headers, CACHE_CONTROL, HeaderValue::from_static("private"));
    }
}

/// A directive with an unclosed quote would swallow the `private` that is appended to it. It may also hide a stricter
/// one, so `no-store` takes its place.
fn replace_unclosed_directives(headers: &mut HeaderMap) {
    let is_unclosed = |directive: &[u8]| {
        let quotes = directive.iter().filter(|byte| **byte == b'"');
        !quotes.count().is_multiple_of(2)
    };
    if !directives(headers, &CACHE_CONTROL).any(is_unclosed) {
        return;
    }
    let mut kept: Vec<&[u8]> = directives(headers, &CACHE_CONTROL)
        .filter(|directive| !is_unclosed(directive))
        .collect();
    kept.push(b"no-store");
    let value = join(&kept);
    headers.insert(CACHE_CONTROL, value);
}

fn remove_sharing_directives(headers: &mut HeaderMap) {
    let is_sharing = |directive: &[u8]| {
        let name = directive.split(|byte| *byte == b'=').next();
        name.is_some_and(|name| is_among(name, &SHARING_DIRECTIVES))
    };
    if !directives(headers, &CACHE_CONTROL).any(is_sharing) {
        return;
    }
    let kept: Vec<&[u8]> = directives(headers, &CACHE_CONTROL)
        .filter(|directive| !is_sharing(directive))
        .collect();
    let value = join(&kept);
    headers.insert(CACHE_CONTROL, value);
}

/// Removes the headers that some caches obey instead of `Cache-Control`, unless the site has set them.
fn remove_overriding_headers(headers: &mut HeaderMap, edits: Option<&HeaderEdits>) {
    let names: Vec<HeaderName> = headers
        .keys()
        .filter(|name| overrides_cache_control(name) && !is_edited(edits, name))
        .cloned()
        .collect();
    for name in names {
        match replacement(headers, &name) {
            Some(value) => headers.insert(name, value),
            None => headers.remove(name),
        };
    }
}

/// Keeps the directive `content` of `Surrogate-Control`, without which a cache does not process Edge Side Includes.
fn replacement(headers: &HeaderMap, name: &HeaderName) -> Option<HeaderValue> {
    if name != SURROGATE_CONTROL {
        return None;
    }
    let content = directives(headers, name).find(|directive| directive.starts_with(b"content="))?;
    Some(join(&[b"no-store", content]))
}

fn join(directives: &[&[u8]]) -> HeaderValue {
    // Parts of valid values give a valid one.
    HeaderValue::from_bytes(&directives.join(&b", "[..])).unwrap_or(HeaderValue::from_static(""))
}

/// The named headers are those of nginx, of Varnish, Squid and several CDNs, and of Akamai. Varnish ignores `private`
/// beside any `Surrogate-Control`. The suffix is that of targeted headers, such as `CDN-Cache-Control` (RFC 9213).
fn overrides_cache_control(name: &HeaderName) -> bool {
    let name = name.as_str();
    matches!(
        name,
        "x-accel-expires" | "surrogate-control" | "edge-control"
    ) || name.ends_with("-cache-control")
}

fn is_edited(edits: Option<&HeaderEdits>, name: &HeaderName) -> bool {
    edits.is_some_and(|edits| edits.names().any(|edited| edited == name))
}

fn is_among(text: &[u8], names: &[&str]) -> bool {
    names
        .iter()
        .any(|name| text.eq_ignore_ascii_case(name.as_bytes()))
}

/// Returns the directives of all headers with this name, with their arguments.
fn directives<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let values = headers.get_all(name).into_iter();
    let elements = values.flat_map(|value| {
        let mut is_quoted = false;
        value.as_bytes().split(move |byte| {
            is_quoted ^= *byte == b'"';
            *byte == b',' && !is_quoted
        })
    });
    elements
        .map(<[u8]>::trim_ascii)
        .filter(|directive| !directive.is_empty())
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    cache_control,
    [r#"Public, s-maxage=6,, private="a, b", content="ESI/1.0", no-cache"#],
    |data: &[u8]| {
        let Ok(value) = HeaderValue::from_bytes(data) else {
            return;
        };
        let mut headers = HeaderMap::new();
        headers.insert(CACHE_CONTROL, value.clone());
        headers.insert(SURROGATE_CONTROL, value.clone());
        headers.insert("cdn-cache-control", value);
        protect(&mut headers, None);
        let has = |name: &str| {
            directives(&headers, &CACHE_CONTROL).any(|directive| is_among(directive, &[name]))
        };
        assert!(has("private") && !has("public"));
        assert!(!headers.contains_key("cdn-cache-control"));
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directives_for_browsers_remain() {
        for (received, expected) in [
            (&[][..], "private"),
            (&["max-age=60"], "max-age=60, private"),
            (&["public"], "private"),
            (&[r#"max-age=60, a="b"#], "max-age=60, no-store, private"),
            (&["no-cache, private"], "no-cache, private"),
            (
                &["Public,max-age=60", "S-MAXAGE=600, immutable"],
                "max-age=60, immutable, private",
            ),
            (
                &[r#"private="a, b", no-cache="c, public""#],
                r#"no-cache="c, public", private"#,
            ),
        ] {
            let mut headers = HeaderMap::new();
            for value in received {
                headers.append(CACHE_CONTROL, HeaderValue::from_static(value));
            }
            protect(&mut headers, None);
            let values: Vec<_> = headers.get_all(CACHE_CONTROL).iter().collect();
            assert_eq!(values, [expected], "{received:?}");
        }
    }

    #[test]
    fn a_surrogate_still_processes_includes() {
        let mut headers = HeaderMap::new();
        let received = HeaderValue::from_static(r#"max-age=600, content="ESI/1.0""#);
        headers.insert(SURROGATE_CONTROL, received);
        protect(&mut headers, None);
        assert_eq!(headers[SURROGATE_CONTROL], r#"no-store, content="ESI/1.0""#);
    }
}
