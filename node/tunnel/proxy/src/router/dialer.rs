//! Makes the dials of a program that embeds the proxy.
//!
//! Each one becomes a [`DialRequest`], so it has the same checks, search and log line as the dial of any other client.
//! The program holds the stream, so no task of the proxy could drop it when its right is taken away. The list of open
//! streams therefore has a cutter for it.

use std::sync::Arc;

use mesh_io::net::BoxFuture;
use mesh_link::program::{DialError, DialSource, ProgramDial, Stream, StreamTransport};
use mesh_link::quic::TunnelStream;
use mesh_link::renewal;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;

use super::stream::open::OpenStream;
use super::{DialRequest, Router, SearchScope};

impl DialSource for Router {
    fn dial(self: Arc<Self>, dial: ProgramDial) -> BoxFuture<'static, Result<Stream, DialError>> {
        Box::pin(async move { self.dial_for_program(dial).await })
    }
}

impl StreamTransport for super::stream::Stream {
    fn tunnel(&mut self) -> Option<&mut TunnelStream> {
        match self {
            Self::Tunnel(tunnel) => Some(tunnel),
            Self::Direct(_) => None,
        }
    }
}

impl Router {
    async fn dial_for_program(&self, dial: ProgramDial) -> Result<Stream, DialError> {
        if self.lifecycle.cut.is_cancelled() {
            return Err(dial.error(Reason::Draining, "the proxy has stopped"));
        }
        let embedded = || Principal::Ingress("embedded".into());
        let default_deadline = || self.settings.config().dial_deadline;
        let request = DialRequest::new(
            dial.agent,
            dial.target,
            dial.principal.unwrap_or_else(embedded),
            dial.deadline.unwrap_or_else(default_deadline),
            self.traces.begin(),
        );
        // The *signer*, the agent that renews certificates, recognizes a proxy by the principal `ingress:embedded`.
        // That is also the default principal of a `Dialer`. Without this check, a client whose dials the application
        // relays could pose as a proxy.
        if renewal::is_proxy(&request.principal) && self.access.is_renewal(&request) {
            let why = "only the proxy itself may dial the signer as ingress:embedded; dial on behalf of a user or an agent";
            return Err(request.error(Reason::NotAllowed, why).into());
        }

        let version = self.settings.access_changes.version();
        let dialled = self.dial(&request, SearchScope::Mesh, None).await?;
        let open = self.recorder.streams.find(dialled.meter());
        let is_single_use = dialled.is_single_use();
        let stream = Stream::new(dialled, is_single_use);
        if let Some(open) = open {
            open.cutter.lock().replace(stream.cutter());
            // A change on another thread may have passed this stream before it had its cutter.
            if version != self.settings.access_changes.version() {
                self.cut_if_revoked(&open);
            }
        }
        Ok(stream)
    }

    /// Checks the program's streams after each change of the rights. Never completes.
    pub(crate) async fn revoke_program_streams(self: Arc<Self>) {
        let mut changes = self.settings.access_changes.watch();
        loop {
            changes.changed().await;
            self.cut_revoked_program_streams();
        }
    }

    /// Ends the program's streams that are no longer allowed.
    pub(crate) fn cut_revoked_program_streams(&self) {
        for (_, open) in self.recorder.streams.pages().flatten() {
            self.cut_if_revoked(&open);
        }
    }

    fn cut_if_revoked(&self, open: &OpenStream) {
        // Held until the stream is cut, so that no other pass can return before that.
        let mut cutter = open.cutter.lock();
        if cutter.is_none() {
            return;
        }
        // A reload that is running notifies again at its end.
        let check = || self.revoker.check_open(&open.request, open.direct_peer());
        let checked = self
            .access
            .check_reauthorized(&open.request)
            .and_then(|()| {
                let changes = &self.settings.access_changes;
                changes.unless_reloading(check).unwrap_or(Ok(()))
            });
        if let Err(why) = checked
            && let Some(cutter) = cutter.take()
        {
            open.report_revoked(&why);
            cutter.cut(&why);
        }
    }
}
