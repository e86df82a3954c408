//! Reads the ConfigMaps and Secrets of a container. Each is read once, so that its keys are of the same version.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use certs::{Credentials, Enrolment, Identity, Kind};
use futures_util::future::join_all;
use mesh_config::NameOrAny;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::objects::{DataObject, DataReference};
use super::{PodView, Selection, files};
use crate::kubernetes::client::{Client, KubernetesError, encode};
use crate::kubernetes::{own_secret, server};
use crate::remedy::{Installer, Remedy, in_config};

/// The most ConfigMaps and Secrets of a container. Each has at most 1 MiB.
const SOURCES_MAX: usize = 128;

/// The most that are read at one time.
const CONCURRENT_READS_MAX: usize = 8;

/// The most private keys of one value that are compared with those of the mesh.
const PRIVATE_KEYS_MAX: usize = 8;

pub(super) const TOKEN_WITHHELD: &str = "a service account's token is never delivered";

/// A reference to a ConfigMap or a Secret.
pub(super) struct Source<'a> {
    /// Such as `secrets/web`.
    pub(super) resource: String,
    pub(super) is_secret: bool,
    pub(super) reference: &'a DataReference,
}

/// The keys of a ConfigMap or a Secret.
#[derive(Default)]
pub(super) struct Data {
    pub(super) values: BTreeMap<String, Bytes>,
    /// `binaryData`, which only volumes have.
    pub(super) binary: BTreeMap<String, Bytes>,
}

/// By resource.
pub(super) struct Sources(pub(super) BTreeMap<String, Result<Data, KubernetesError>>);

impl<'a> Source<'a> {
    pub(super) fn new(
        config_map: Option<&'a DataReference>,
        secret: Option<&'a DataReference>,
    ) -> Option<Self> {
        // A request without a name would be a `list`.
        let reference = secret
            .or(config_map)
            .filter(|reference| !reference.name.is_empty())?;
        let is_secret = secret.is_some();
        let kind = if is_secret { "secrets" } else { "configmaps" };
        Some(Self {
            resource: format!("{kind}/{}", encode(&reference.name)),
            is_secret,
            reference,
        })
    }
}

impl Sources {
    /// Fails only for a problem that is not that of one source.
    pub(super) async fn read(
        client: Client<'_>,
        view: PodView<'_>,
        selection: &Selection,
    ) -> Result<Self, KubernetesError> {
        let mut sources = BTreeMap::new();
        for chunk in referenced(view).chunks(CONCURRENT_READS_MAX) {
            let results = join_all(chunk.iter().map(|source| read_one(client, source))).await;
            for (source, result) in chunk.iter().zip(results) {
                let result = match result {
                    Err(
                        error @ (KubernetesError::Unavailable(_)
                        | KubernetesError::Postponed(_)
                        | KubernetesError::Unauthorized),
                    ) => return Err(error),
                    Err(KubernetesError::Forbidden(object)) if source.is_secret => {
                        let remedy = secret_remedy(client, selection);
                        Err(KubernetesError::ForbiddenSecret { object, remedy })
                    }
                    other => other,
                };
                sources.insert(source.resource.clone(), result);
            }
        }
        Ok(Self(sources))
    }

    /// Returns the keys of a source, or the reason why they are withheld.
    pub(super) fn data(&self, source: &Source<'_>) -> Result<&Data, String> {
        static EMPTY: Data = Data {
            values: BTreeMap::new(),
            binary: BTreeMap::new(),
        };
        match self.0.get(&source.resource) {
            Some(Ok(data)) => Ok(data),
            Some(Err(KubernetesError::NotFound(_))) if source.reference.optional => Ok(&EMPTY),
            Some(Err(error)) => Err(error.to_string()),
            None => Err(format!(
                "the container has more than {SOURCES_MAX} ConfigMaps and Secrets: merge {} with another",
                source.resource
            )),
        }
    }

    /// Returns the error of the first source of variables that the agent's Role lacks.
    pub(super) fn first_forbidden(&self, view: PodView<'_>) -> Option<String> {
        of_variables(view)
            .filter_map(|source| self.0.get(&source.resource)?.as_ref().err())
            .find(|error| {
                matches!(
                    error,
                    KubernetesError::Forbidden(_) | KubernetesError::ForbiddenSecret { .. }
                )
            })
            .map(ToString::to_string)
    }
}

impl Data {
    pub(super) fn decode(object: DataObject, is_secret: bool) -> Self {
        let convert = |values: BTreeMap<String, Option<String>>, is_base64: bool| {
            let entries = values.into_iter().filter_map(|(key, text)| {
                let mut bytes = text.unwrap_or_default().into_bytes();
                if is_base64 {
                    bytes = data_encoding::BASE64.decode(&bytes).ok()?;
                }
                Some((key, Bytes::from(bytes)))
            });
            entries.collect()
        };
        Self {
            values: convert(object.data, is_secret),
            binary: convert(object.binary_data, true),
        }
    }
}

fn of_variables(view: PodView<'_>) -> impl Iterator<Item = Source<'_>> {
    let container = view.container;
    let whole = container.env_from.iter();
    let keys = container.env.iter().flat_map(|entry| &entry.value_from);
    whole
        .map(|from| (&from.config_map_ref, &from.secret_ref))
        .chain(keys.map(|from| (&from.config_map_key_ref, &from.secret_key_ref)))
        .filter_map(|(config_map, secret)| Source::new(config_map.as_ref(), secret.as_ref()))
}

/// Returns each source once, those of variables first.
fn referenced(view: PodView<'_>) -> Vec<Source<'_>> {
    let of_files = files::mounted_parts(view)
        .filter_map(|part| Source::new(part.config_map.as_ref(), part.secret.as_ref()));
    let mut seen = BTreeSet::new();
    of_variables(view)
        .chain(of_files)
        .filter(|source| seen.insert(source.resource.clone()))
        .take(SOURCES_MAX)
        .collect()
}

/// Names all that a user needs for a Secret which the agent may not read.
fn secret_remedy(client: Client<'_>, selection: &Selection) -> String {
    let (config, installer) = (client.kubernetes.config(), Installer::of_agent());
    let mut tables = config.sessions.workloads.iter();
    let is_requested = tables.any(|it| it.name == NameOrAny::Any && !it.secrets_for.is_empty());
    let users = Remedy::Secrets.name();
    match installer {
        Installer::None => format!("add it to the agent's Role, and the user to {users}"),
        _ if is_requested => installer.restore_role().into(),
        _ if selection.is_by_pattern => format!("add the user to {users}"),
        Installer::Helm | Installer::KubeInstall => format!(
            "give the agent `get` for it in a further Role, and add the user to {}",
            in_config("workload.secrets_for")
        ),
    }
}

async fn read_one(client: Client<'_>, source: &Source<'_>) -> Result<Data, KubernetesError> {
    let resource = &source.resource;
    let of_mesh = || {
        KubernetesError::Refused(format!(
            "{resource} has an identity of the mesh, which is never delivered"
        ))
    };
    if source.is_secret
        && own_secret(client.kubernetes).is_some_and(|name| name == source.reference.name)
        && server::own_namespace()
            .ok()
            .is_none_or(|own| own == client.namespace.as_str())
    {
        return Err(of_mesh());
    }
    let object: DataObject = client.get("api/v1", resource).await?;
    if object.r#type == "kubernetes.io/service-account-token" {
        return Err(KubernetesError::Refused(format!(
            "{resource}: {TOKEN_WITHHELD}"
        )));
    }
    let data = Data::decode(object, source.is_secret);
    // This also finds the Secrets that the config does not name, such as those of other agents.
    let credentials = client.kubernetes.config().common.credentials.clone();
    let is_of_mesh = |pem: &Bytes| {
        has_node_certificate(pem, &credentials) || has_authority_key(pem, &credentials)
    };
    if source.is_secret && data.values.values().any(is_of_mesh) {
        return Err(of_mesh());
    }
    Ok(data)
}

/// An enrolment certificate counts, because it yields those of agents.
fn has_node_certificate(pem: &[u8], own: &Credentials) -> bool {
    CertificateDer::pem_slice_iter(pem)
        .map_while(Result::ok)
        .filter_map(|certificate| match Enrolment::of(&certificate) {
            Some(enrolment) => Some(enrolment.prefix),
            None => Identity::from_certificate(&certificate).ok(),
        })
        .any(|identity| identity.kind != Kind::User && identity.cluster == own.identity().cluster)
}

/// Finds the private key of a root of the mesh, or of an intermediate in the agent's chain.
fn has_authority_key(pem: &[u8], own: &Credentials) -> bool {
    let is_authority = |public: &[u8]| {
        let mut in_chain = own.chain().iter().flat_map(|der| der.windows(public.len()));
        own.authority_keys().any(|root| public.ends_with(root))
            || in_chain.any(|part| part == public)
    };
    PrivateKeyDer::pem_slice_iter(pem)
        .map_while(Result::ok)
        .take(PRIVATE_KEYS_MAX)
        .filter_map(|key| certs::provider().key_provider.load_private_key(key).ok())
        .any(|key| key.public_key().is_some_and(|public| is_authority(&public)))
}
