//! Repeats a recorded request, optionally with changes. It always goes to the target of the original.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, EXPECT, HOST, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri, Version};
use http_body_util::BodyExt as _;
use hyper::rt::Executor as _;
use mesh_io::http::transparent::{RelayBody, full, send_once};
use serde::Deserialize;
use tokio::sync::OwnedSemaphorePermit;

use super::Recorder;
use super::recorder::{record_request, record_response};
use super::store::{Entry, RecordedLine};
use super::view::MASK;

/// Its value is the id of the original.
const REPLAY_HEADER: &str = "x-mesh-replay";

/// Long enough for a stop in a debugger.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(300);

/// The most header fields of an edited request.
const FIELDS_MAX: usize = 1000;

/// The entry to repeat, and the parts to replace.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Replay {
    pub(super) id: String,
    method: Option<String>,
    uri: Option<String>,
    headers: Option<BTreeMap<String, Vec<String>>>,
    text: Option<String>,
}

impl Replay {
    /// Sends the request in a task, and returns the id of its entry.
    pub(super) fn start(
        self,
        recorder: &Recorder,
        original: &Entry,
        permit: OwnedSemaphorePermit,
    ) -> Result<u64> {
        let request = self.request(original)?;
        let recording = recorder.store.begin(&original.route);
        recording.update(|entry| entry.replay_of = Some(original.id));
        let request = record_request(&recording, &request_line(original)?.address, request);
        let (id, connecting, executor) = (
            recording.id,
            (original.route.connect)(),
            recorder.executor.clone(),
        );
        recorder.executor.execute(async move {
            let exchange = Box::pin(async {
                let response = send_once(connecting.await?, request, &executor).await?;
                let mut body = record_response(&recording, response).into_body();
                while body.frame().await.transpose()?.is_some() {}
                io::Result::Ok(())
            });
            let result = tokio::time::timeout(REPLAY_TIMEOUT, exchange).await;
            if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                recording.fail(&error);
            }
            drop(permit);
        });
        Ok(id)
    }

    fn request(self, original: &Entry) -> Result<Request<RelayBody>> {
        let (line, message) = (request_line(original)?, &original.request);
        ensure!(
            original.status != Some(StatusCode::SWITCHING_PROTOCOLS),
            "an upgraded connection cannot be replayed: open it again with its client"
        );
        let mut headers = match &self.headers {
            Some(edited) => parse_headers(edited, &message.headers)?,
            None => message.headers.clone(),
        };
        let body = match self.text {
            Some(text) => {
                headers.remove(CONTENT_ENCODING);
                text.into_bytes()
            }
            None => whole_body(original)?.to_vec(),
        };
        headers.remove(EXPECT);
        if headers.remove(TRANSFER_ENCODING).is_some()
            || headers.contains_key(CONTENT_LENGTH)
            || !body.is_empty()
        {
            headers.insert(CONTENT_LENGTH, body.len().into());
        }
        headers.insert(REPLAY_HEADER, original.id.into());
        let uri = self.uri.unwrap_or_else(|| line.path.clone());
        ensure!(
            uri.starts_with('/') || uri == line.path,
            "uri: expected a path that begins with \"/\""
        );
        let mut uri: Uri = uri
            .parse()
            .context("uri: percent-encode spaces and special characters")?;
        if message.version == Version::HTTP_2 {
            // `*` cannot follow an authority in text.
            let mut parts = Uri::try_from(format!("http://{}", line.authority))?.into_parts();
            parts.path_and_query = uri.path_and_query().cloned();
            uri = Uri::from_parts(parts)?;
        } else {
            headers.entry(HOST).or_insert(line.authority.parse()?);
        }
        let mut request = Request::new(full(body));
        let method = self.method.as_deref().unwrap_or(line.method.as_str());
        *request.method_mut() = method
            .parse()
            .context("method: expected one word, such as POST")?;
        *request.uri_mut() = uri;
        *request.version_mut() = message.version;
        *request.headers_mut() = headers;
        Ok(request)
    }
}

pub(super) fn request_line(entry: &Entry) -> Result<&RecordedLine> {
    entry
        .line
        .as_ref()
        .context("this entry is a connection: choose an HTTP request")
}

/// Returns the body of the request, unless a part of it is missing.
pub(super) fn whole_body(entry: &Entry) -> Result<&[u8]> {
    ensure!(
        entry.request.is_complete && !entry.request.is_cut,
        "the body of this request was not recorded completely: replay it with another body"
    );
    Ok(&entry.request.body)
}

/// A masked value means the original one.
fn parse_headers(
    edited: &BTreeMap<String, Vec<String>>,
    original: &HeaderMap,
) -> Result<HeaderMap> {
    ensure!(
        edited.values().flatten().count() <= FIELDS_MAX,
        "headers: expected at most {FIELDS_MAX} fields"
    );
    let mut headers = HeaderMap::new();
    for (name, values) in edited {
        let name: HeaderName = name.parse().with_context(|| {
            format!("headers: {name:?} is not a name: use letters, digits and hyphens")
        })?;
        let mut originals = original.get_all(&name).iter();
        for value in values {
            let value = match originals.next() {
                Some(original) if value == MASK => original.clone(),
                _ => HeaderValue::from_bytes(value.as_bytes()).with_context(|| {
                    format!("headers: remove the control characters from {name}")
                })?,
            };
            headers.append(&name, value);
        }
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edited_value_may_have_utf8() {
        let edited = BTreeMap::from_iter([("x-city".to_owned(), vec!["Köln".to_owned()])]);
        let headers = parse_headers(&edited, &HeaderMap::new()).unwrap();
        assert_eq!(headers["x-city"], "Köln");
    }
}
