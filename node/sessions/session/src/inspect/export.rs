//! Entries as `curl` commands, and in the format HAR 1.2.

use std::sync::Arc;

use anyhow::Result;
use data_encoding::BASE64;
use http::header::{CONTENT_TYPE, LOCATION};
use http::{HeaderName, Method, Version};
use mesh_io::http::request_target::{encoded, readable};
use mesh_proto::intercept::FLAG_HEADER;
use serde_json::{Value, json};

use super::content::Content;
use super::replay::{request_line, whole_body};
use super::store::{Entry, Message, RecordedLine};
use super::view::{MASK, fields};

/// The largest body that a command has as an argument, in bytes. Linux limits an argument to 128 KiB.
const ARGUMENT_BYTES_MAX: usize = 32 << 10;

/// HAR files are shared, and a flag in these fields gives access to a developer's program.
const FLAG_FIELDS: [&str; 3] = [FLAG_HEADER, "baggage", "tracestate"];

/// Returns a command for a POSIX shell in the session.
pub(super) fn curl(entry: &Entry, mask: bool) -> Result<String> {
    let (line, body) = (request_line(entry)?, whole_body(entry)?);
    let mut first = "curl --globoff --path-as-is".to_owned();
    if entry.request.version == Version::HTTP_2 {
        first += " --http2-prior-knowledge";
    }
    if line.method == Method::HEAD {
        first += " --head";
    } else if line.method != Method::GET || !body.is_empty() {
        first += &format!(" -X {}", shlex::try_quote(line.method.as_str())?);
    }
    if line.is_asterisk() {
        first += " --request-target '*'";
    }
    let url = format!("http://{}{}", line.address, readable(line.url_path()));
    let host = format!("host: {}", line.authority);
    let mut lines = vec![
        format!("{first} {}", quote(&url)?),
        format!("-H {}", quote(&host)?),
    ];
    for (name, value) in fields(&entry.request.headers, mask) {
        let header = match name {
            "host" | "content-length" | "transfer-encoding" => continue,
            _ if value.is_empty() => format!("{name};"),
            _ => format!("{name}: {value}"),
        };
        lines.push(format!("-H {}", quote(&header)?));
    }
    if entry.response.headers.contains_key("content-encoding") {
        lines.push("--compressed".to_owned());
    }
    if !body.is_empty() && !entry.request.headers.contains_key(CONTENT_TYPE) {
        lines.push("-H content-type:".to_owned());
    }
    match str::from_utf8(body) {
        Ok("") => {}
        Ok(text) if text.len() <= ARGUMENT_BYTES_MAX && is_plain(text) => {
            lines.push(format!("--data-raw {}", shlex::try_quote(text)?));
        }
        _ => {
            lines.insert(
                0,
                format!("printf %s {} | base64 -d |", BASE64.encode(body)),
            );
            lines.push("--data-binary @-".to_owned());
        }
    }
    Ok(lines.join(" \\\n  ") + "\n")
}

/// A terminal interprets pasted control characters, even between quotes.
fn is_plain(text: &str) -> bool {
    text.chars().all(|c| c == '\n' || !c.is_control())
}

/// Returns one line as a word for the shell.
fn quote(line: &str) -> Result<String> {
    if is_plain(line) {
        return Ok(shlex::try_quote(line)?.into_owned());
    }
    Ok(format!(
        r#""$(printf %s {} | base64 -d)""#,
        BASE64.encode(line.as_bytes())
    ))
}

/// Returns the parts of a HAR file. Each exchange is formatted when it is read, which bounds memory and pauses.
pub(super) fn har(entries: Vec<Arc<Entry>>) -> impl Iterator<Item = String> {
    let creator = json!({"name": "mesh inspector", "version": env!("CARGO_PKG_VERSION")});
    let exchanges = entries
        .into_iter()
        .filter_map(|entry| har_entry(&entry))
        .enumerate();
    std::iter::once(format!(
        r#"{{"log":{{"version":"1.2","creator":{creator},"entries":["#
    ))
    .chain(
        exchanges.map(|(index, entry)| format!("{}\n{entry}", if index == 0 { "" } else { "," })),
    )
    .chain(["]}}\n".to_owned()])
}

fn har_entry(entry: &Entry) -> Option<Value> {
    let line = entry.line.as_ref()?;
    let url = url(line);
    let query = url.split_once('?').map_or("", |(_, query)| query);
    let query: Vec<(String, String)> = serde_urlencoded::from_str(query).unwrap_or_default();
    let mut request = har_head(&entry.request);
    request["method"] = json!(line.method.as_str());
    request["url"] = json!(url);
    request["queryString"] = query
        .iter()
        .map(|(name, value)| json!({"name": name, "value": value}))
        .collect();
    if !entry.request.body.is_empty() {
        // HAR has no such fields for requests, and custom fields begin with an underscore.
        request["postData"] = har_content(&entry.request, "_size", "_encoding");
    }
    let mut response = har_head(&entry.response);
    response["status"] = json!(entry.status.map_or(0, |status| status.as_u16()));
    response["statusText"] = json!(
        entry
            .status
            .and_then(|status| status.canonical_reason())
            .unwrap_or_default()
    );
    response["redirectURL"] = json!(header(&entry.response, &LOCATION));
    response["content"] = har_content(&entry.response, "size", "encoding");
    let [wait, time] = [entry.wait.or(entry.duration), entry.duration.or(entry.wait)]
        .map(|time| time.unwrap_or_default().as_secs_f64() * 1000.0);
    Some(json!({
        "startedDateTime": humantime::format_rfc3339_millis(entry.start).to_string(),
        "time": time,
        "request": request,
        "response": response,
        "cache": {},
        "timings": {"send": 0, "wait": wait, "receive": time - wait},
        "comment": entry.error.as_deref().unwrap_or_default(),
    }))
}

fn har_head(message: &Message) -> Value {
    let headers: Value = fields(&message.headers, true)
        .map(|(name, value)| {
            let value = if FLAG_FIELDS.contains(&name) {
                MASK
            } else {
                &*value
            };
            json!({"name": name, "value": value})
        })
        .collect();
    json!({
        "httpVersion": format!("{:?}", message.version),
        "headers": headers,
        "cookies": [],
        "headersSize": -1,
        "bodySize": message.body_bytes(),
    })
}

fn har_content(message: &Message, size_key: &str, encoding_key: &str) -> Value {
    let content = Content::of(message);
    let mut view = match content.text() {
        Some(text) => json!({"text": text}),
        None => json!({"text": BASE64.encode(&content.bytes), encoding_key: "base64"}),
    };
    view["mimeType"] = json!(header(message, &CONTENT_TYPE));
    view[size_key] = json!(
        content
            .size
            .unwrap_or(message.bytes.max(content.bytes.len() as u64))
    );
    if content.size.is_none() {
        view["comment"] =
            json!("only the start of the body was decompressed, so its size is a lower bound");
    } else if content.is_cut || !message.is_complete {
        view["comment"] = json!("only the start of the body was recorded");
    }
    view
}

fn header<'a>(message: &'a Message, name: &HeaderName) -> &'a str {
    message
        .headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

fn url(line: &RecordedLine) -> String {
    format!("http://{}{}", line.authority, encoded(line.url_path()))
}
