//! The documents between an agent and a tap, each a line of JSON. See mesh-proto/WIRE.md.

use std::io;
use std::net::IpAddr;

use futures_util::Stream;
use mesh_api::workload::ReverseQuery;
use mesh_proto::name::ServiceName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};

/// The path of the stream that carries plans to the tap, and its status back.
pub(crate) const PLANS_PATH: &str = "/v1/plans";

/// With an id: the path of a stream to the session of an intercept.
pub(crate) const INTERCEPTS_PATH: &str = "/v1/intercepts/";

/// In the response 502: why the session cannot reach the developer's program, percent-encoded.
pub(crate) const REASON_HEADER: &str = "x-mesh-reason";

/// The largest plan and the largest status, in bytes.
pub(crate) const PLAN_BYTES_MAX: u64 = 2 << 20;
pub(crate) const STATUS_BYTES_MAX: u64 = 16 << 10;

/// What a tap does with one port of its pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) service: ServiceName,
    pub(crate) port: u16,
    /// Whether the manifests show that the port speaks HTTP.
    pub(crate) is_http: bool,
    pub(crate) probes: Probes,
    /// The memory limit of the pod, which includes the tap.
    pub(crate) memory_bytes: Option<u64>,
    /// By id, the oldest first.
    pub(crate) intercepts: Vec<(u64, ReverseQuery)>,
    /// The ids of those for which the tap closes the quiet earlier connections, once for each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) close_earlier: Vec<u64>,
}

impl Plan {
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.intercepts.iter().map(|(id, _)| *id).collect()
    }
}

/// The kubelet's use of a port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Probes {
    /// The addresses of the pod's node. Empty if the port has no probe.
    pub(crate) sources: Vec<IpAddr>,
    /// The paths of HTTP probes that replace the kubelet's `User-Agent`.
    pub(crate) paths: Vec<String>,
}

/// The state of a plan at the tap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Status {
    /// The ids in the plan that this describes.
    pub(crate) intercepts: Vec<u64>,
    /// The number of connections that the application has accepted without the tap.
    pub(crate) earlier: u64,
    /// Why the intercepts currently miss requests.
    pub(crate) problem: Option<String>,
    /// Why the tap cannot work in this pod.
    pub(crate) failure: Option<String>,
}

pub(crate) async fn write(
    output: &mut (impl AsyncWrite + Unpin),
    document: &impl Serialize,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(document)?;
    line.push(b'\n');
    output.write_all(&line).await
}

/// Returns the documents of `input`. Its end is an error too.
pub(crate) fn documents<T: DeserializeOwned>(
    input: impl AsyncRead + Unpin,
    bytes_max: u64,
) -> impl Stream<Item = io::Result<T>> {
    futures_util::stream::try_unfold(BufReader::new(input), move |mut input| async move {
        let (mut line, mut limited) = (Vec::new(), (&mut input).take(bytes_max));
        limited.read_until(b'\n', &mut line).await?;
        // The parser's message could quote the value of a header.
        let document = serde_json::from_slice(&line).map_err(|_| {
            io::Error::other("agent and tap cannot read each other: give both the same image")
        })?;
        Ok(Some((document, input)))
    })
}
