//! Entries as the API returns them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use data_encoding::BASE64;
use http::HeaderMap;
use mesh_io::http::request_target::readable;
use serde_json::{Value, json};

use super::content::Content;
use super::store::{Entry, Message};

/// The replacement of a secret value.
pub(super) const MASK: &str = "[masked]";

const SECRET_HEADERS: [&str; 6] = [
    "authorization",
    "proxy-authorization",
    "cookie",
    "set-cookie",
    "x-api-key",
    "x-mesh-token",
];

/// Returns an entry without its bodies.
pub(super) fn summary(entry: &Entry, mask: bool) -> Value {
    let request = entry.line.as_ref().map(|line| {
        let mut request = head(&entry.request, mask);
        request["method"] = json!(line.method.as_str());
        request["host"] = json!(line.authority);
        request["uri"] = json!(readable(&line.path));
        request
    });
    let response = entry.status.map(|status| {
        let mut response = head(&entry.response, mask);
        response["status"] = json!(
            format!(
                "{} {}",
                status.as_str(),
                status.canonical_reason().unwrap_or_default()
            )
            .trim_end()
        );
        response["status_code"] = json!(status.as_u16());
        response
    });
    json!({
        "id": entry.id.to_string(),
        "direction": entry.route.direction,
        "service": entry.route.service,
        "start": humantime::format_rfc3339_millis(entry.start).to_string(),
        "duration": entry.duration.map(|duration| duration.as_nanos() as u64),
        "request_bytes": entry.request.bytes,
        "response_bytes": entry.response.bytes,
        "error": entry.error,
        "replay_of": entry.replay_of.map(|id| id.to_string()),
        "request": request,
        "response": response,
    })
}

/// Returns an entry with its bodies.
pub(super) fn detail(entry: &Entry, mask: bool) -> Value {
    let mut view = summary(entry, mask);
    for (key, message) in [("request", &entry.request), ("response", &entry.response)] {
        if view[key].is_object() {
            let content = Content::of(message);
            view[key]["body"] = json!(BASE64.encode(&message.body));
            view[key]["text"] = json!(content.text());
            view[key]["text_cut"] = json!(content.is_cut);
        }
    }
    view
}

pub(super) fn fields(
    headers: &HeaderMap,
    mask: bool,
) -> impl Iterator<Item = (&str, Cow<'_, str>)> {
    headers.iter().map(move |(name, value)| {
        let is_masked = mask && SECRET_HEADERS.contains(&name.as_str());
        (
            name.as_str(),
            if is_masked {
                MASK.into()
            } else {
                String::from_utf8_lossy(value.as_bytes())
            },
        )
    })
}

fn head(message: &Message, mask: bool) -> Value {
    let [headers, trailers] = [&message.headers, &message.trailers].map(|headers| {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (name, value) in fields(headers, mask) {
            by_name.entry(name).or_default().push(value);
        }
        by_name
    });
    json!({
        "proto": format!("{:?}", message.version),
        "headers": headers,
        "trailers": trailers,
        "cut": message.is_cut,
        "complete": message.is_complete,
    })
}
