//! Saves a renewed certificate and the deny list in the agent's own Secret, so that the next pod finds them.
//!
//! Each gets a key of its own. Tools that apply the Secret again therefore do not restore an expired certificate, and
//! an operator's new one wins, because the key's name has the digest of the configured certificate.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use certs::Renewed;
use data_encoding::BASE64;
use http::{Method, Request, StatusCode, header};
use mesh_config::join::JoinFile;
use mesh_config::{MountedSecret, RENEWED_FILE_PREFIX, StateFile, renewed_file_name};
use mesh_io::disk::write_in_time;
use mesh_io::http::fetch;
use mesh_link::denied::{self, Denials};
use mesh_link::renewal;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::KubernetesState;
use super::client::{self, RESPONSE_BYTES_MAX, TIMEOUT, encode, parse};
use super::server;

/// A Secret holds 1 MiB, and a renewed certificate must still fit.
const DENIALS_BYTES_MAX: usize = 896 << 10;

#[derive(Deserialize)]
struct Secret {
    metadata: SecretMetadata,
    /// In base64.
    #[serde(default)]
    data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SecretMetadata {
    resource_version: String,
}

/// Fails, and changes nothing, if the Secret has another configured certificate.
pub(crate) async fn save(
    kubernetes: &KubernetesState,
    secret: &MountedSecret,
    file: &StateFile,
    renewed: &Renewed,
) -> io::Result<()> {
    let saved = async {
        let key = file
            .path
            .file_name()
            .context("no file is named")?
            .to_string_lossy();
        let uri = uri_of(secret)?;
        let current = parse(&request(kubernetes, Method::GET, &uri, Vec::new()).await?)?;
        let content = renewal::state_text(file, renewed)?;
        let patch = patch(&current, &secret.configured, &key, &content)?;
        request(kubernetes, Method::PATCH, &uri, serde_json::to_vec(&patch)?).await?;
        anyhow::Ok(())
    };
    finish(secret, saved).await
}

/// Replaces the deny list in the Secret. First merges the `mounted` file of that key, which another pod may have written.
pub(crate) async fn save_denials(
    kubernetes: &KubernetesState,
    secret: &MountedSecret,
    mounted: &Path,
    denials: &Arc<Denials>,
) -> io::Result<()> {
    let list = denials.clone();
    let path = mounted.to_owned();
    let merge = move || match list.merge_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::InvalidData => Err(error),
        // A damaged list is replaced.
        Ok(()) | Err(_) => {
            let (content, omitted) = list.to_file(DENIALS_BYTES_MAX);
            // A list that does not fit is retried again and again.
            let is_saved = fs::read(&path).is_ok_and(|saved| saved == content);
            Ok(((!is_saved).then_some(content), omitted))
        }
    };
    let (changed, omitted) = write_in_time(mounted, merge).await?;
    let saved = async {
        if let Some(content) = changed {
            let patch = json!({ "data": { denied::FILE_NAME: BASE64.encode(&content) } });
            let uri = uri_of(secret)?;
            request(kubernetes, Method::PATCH, &uri, serde_json::to_vec(&patch)?).await?;
        }
        ensure!(
            omitted == 0,
            "it has no room for {omitted} of the denials: lift entries with `mesh certs deny --remove`"
        );
        Ok(())
    };
    finish(secret, saved).await
}

fn uri_of(secret: &MountedSecret) -> anyhow::Result<String> {
    let namespace = server::own_namespace()?;
    let name = encode(&secret.name);
    Ok(format!(
        "/api/v1/namespaces/{}/secrets/{name}",
        encode(&namespace)
    ))
}

/// Limits the time of a change, and names the Secret in its error.
async fn finish(
    secret: &MountedSecret,
    change: impl Future<Output = anyhow::Result<()>>,
) -> io::Result<()> {
    let result = tokio::time::timeout(TIMEOUT, change)
        .await
        .context("the API server did not respond in time");
    result
        .flatten()
        .map_err(|error| io::Error::other(format!("the Secret {}: {error:#}", secret.name)))
}

/// Returns a merge patch that sets `key`, removes earlier renewals, and applies only to this version of the Secret.
fn patch(secret: &Secret, configured: &str, key: &str, content: &str) -> anyhow::Result<Value> {
    let text = secret
        .data
        .get(configured)
        .and_then(|text| BASE64.decode(text.as_bytes()).ok());
    let leaf = text.as_deref().and_then(leaf_of);
    let leaf = leaf.with_context(|| format!("its key {configured} has no certificate: name the Secret that the pod mounts in kubernetes.secret"))?;
    ensure!(
        renewed_file_name(&leaf) == key,
        "its key {configured} has another certificate than the pod's file: unless you have just replaced it, correct kubernetes.secret"
    );
    let earlier = secret
        .data
        .keys()
        .filter(|name| name.starts_with(RENEWED_FILE_PREFIX));
    let mut data: Map<_, _> = earlier.map(|name| (name.clone(), Value::Null)).collect();
    data.insert(key.to_owned(), BASE64.encode(content.as_bytes()).into());
    Ok(json!({ "metadata": { "resourceVersion": secret.metadata.resource_version }, "data": data }))
}

/// In a join file, the authority may precede the certificate.
fn leaf_of(file: &[u8]) -> Option<CertificateDer<'static>> {
    let join = mesh_files::text::decode_text(file).ok();
    match join.and_then(|text| JoinFile::parse(&text).ok()) {
        Some(join) => CertificateDer::from_pem_slice(join.cert.as_bytes()).ok(),
        None => CertificateDer::from_pem_slice(&mesh_files::text::decode_pem(file).ok()?).ok(),
    }
}

/// Errors contain nothing of the response, which may quote the Secret.
async fn request(
    kubernetes: &KubernetesState,
    method: Method,
    uri: &str,
    body: Vec<u8>,
) -> anyhow::Result<bytes::Bytes> {
    let request = Request::builder()
        .method(method)
        .uri(uri)
        .header(header::CONTENT_TYPE, "application/merge-patch+json");
    let response = client::send(kubernetes, request, body.into()).await?;
    match response.status() {
        StatusCode::OK => Ok(fetch::read_body(response, RESPONSE_BYTES_MAX).await?),
        StatusCode::FORBIDDEN => {
            bail!("access is forbidden: give the agent's Role `get` and `patch` for it")
        }
        StatusCode::NOT_FOUND => {
            bail!("it does not exist in the agent's namespace: correct kubernetes.secret")
        }
        StatusCode::CONFLICT => bail!("it has changed meanwhile"),
        StatusCode::UNPROCESSABLE_ENTITY => {
            bail!("the change was rejected: the Secret must not be immutable")
        }
        status => bail!("the API server returned {status}"),
    }
}

#[cfg(test)]
mod tests {
    use certs::{Authority, Validity};

    use super::*;

    #[test]
    fn only_the_checked_version_with_the_configured_certificate_is_patched() {
        let pem = || {
            let authority =
                Authority::create("example.com".parse().unwrap(), &Validity::days(1).unwrap());
            authority.unwrap().ca_pem().to_owned()
        };
        let (configured, replacement) = (pem(), pem());
        let key =
            renewed_file_name(&CertificateDer::from_pem_slice(configured.as_bytes()).unwrap());
        let patched = |file: &str, pem: &str| {
            let secret = json!({
                "kind": "Secret", "apiVersion": "v1", "type": "Opaque",
                "metadata": { "name": "agent-certs", "namespace": "mesh", "resourceVersion": "812" },
                "data": { file: BASE64.encode(pem.as_bytes()), "a1.key": "", "renewed-00.join": "" },
            });
            patch(
                &serde_json::from_value(secret).unwrap(),
                "a1.pem",
                &key,
                "new",
            )
        };
        let expected = json!({ "metadata": { "resourceVersion": "812" }, "data": { "renewed-00.join": null, &key: "bmV3" } });
        let sorted_join = format!(
            "ca = '''\n{replacement}'''\ncert = '''\n{configured}'''\nkey = 'k'\nproxies = ['p:1']\nversion = 1\n"
        );
        for text in [&configured, &sorted_join] {
            assert_eq!(patched("a1.pem", text).unwrap(), expected);
        }
        for (file, text) in [("a1.pem", &replacement), ("other.pem", &configured)] {
            let error = patched(file, text).unwrap_err().to_string();
            assert!(error.contains("kubernetes.secret"), "{error}");
        }
    }
}
