//! The items that version 0.2.0 added to `mesh_quic`.

use std::fmt::Debug;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use bytes::Bytes;
use mesh_proto::close::ResetCode;
use mesh_quic::driver::{Connection, Datagrams};
use mesh_quic::flow::TunnelFlow;
use mesh_quic::meter::StreamMeter;
use mesh_quic::stall::{KeptBytes, RecentResets, StallBudget, StreamClient};
use mesh_quic::stream::{StreamError, TunnelSend, TunnelStream};

mod mesh_quic_driver {
    use super::*;

    const _: () = { // Connection
        fn quiet_time(this: &Connection) -> Duration { Connection::quiet_time(this) }
        fn responses(this: &Connection) -> u64 { Connection::responses(this) }
        fn ping(this: &Connection) { Connection::ping(this) }
    };
    const _: () = { // Datagrams
        variants!(Datagrams { Unused, Expected, Permitted });
        fn implements(this: Datagrams) -> impl Clone + Copy + Debug + Eq + Ord + PartialEq + PartialOrd + Send + Sync + Unpin { this }
    };
}

mod mesh_quic_flow {
    use super::*;

    exports!(mesh_quic::flow: Datagrams);
    const _: () = { // TunnelFlow
        fn new(stream: TunnelStream) -> TunnelFlow { TunnelFlow::new(stream) }
        fn send(this: &mut TunnelFlow, packet: &[u8]) -> u64 { TunnelFlow::send(this, packet) }
        fn flush(this: &mut TunnelFlow, cx: &mut Context<'_>) { TunnelFlow::flush(this, cx) }
        fn poll_recv(this: &mut TunnelFlow, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> { TunnelFlow::poll_recv(this, cx) }
        const fn take_dropped(this: &mut TunnelFlow) -> u64 { TunnelFlow::take_dropped(this) }
        fn finish(this: &mut TunnelFlow) { TunnelFlow::finish(this) }
        fn refuse(this: &mut TunnelFlow) { TunnelFlow::refuse(this) }
        fn implements(this: TunnelFlow) -> impl Debug + Send + Sync + Unpin { this }
    };
}

mod mesh_quic_meter {
    use super::*;

    const _: () = { // StreamMeter
        fn set_client(this: &StreamMeter, client: &Arc<impl StreamClient + 'static>) { StreamMeter::set_client(this, client) }
        fn share_client_of(this: &StreamMeter, other: &StreamMeter) { StreamMeter::share_client_of(this, other) }
    };
}

mod mesh_quic_stall {
    use super::*;

    const _: () = { // KeptBytes
        fn new(budget: &Arc<StallBudget>, client: Option<Weak<dyn StreamClient>>) -> KeptBytes { KeptBytes::new(budget, client) }
        fn update(this: &mut KeptBytes, kept_bytes: usize, moved_bytes: u64) { KeptBytes::update(this, kept_bytes, moved_bytes) }
        fn limit(this: &KeptBytes) -> Option<usize> { KeptBytes::limit(this) }
        fn poll_cut(this: &KeptBytes, cx: &Context<'_>) -> Poll<()> { KeptBytes::poll_cut(this, cx) }
        fn implements(this: KeptBytes) -> impl Debug + Send + Sync + Unpin { this }
    };
    const _: () = { // RecentResets
        fields!(RecentResets { streams: u64, client: String, limit: &'static str; .. });
        fn implements(this: RecentResets) -> impl Clone + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // StallBudget
        fn set_streams_max(this: &StallBudget, streams_max: u32) { StallBudget::set_streams_max(this, streams_max) }
        fn recent_resets(this: &StallBudget) -> Option<RecentResets> { StallBudget::recent_resets(this) }
    };
    const _: () = { // StreamClient
        #[derive(Debug)]
        struct Required;
        impl StreamClient for Required {
            fn name(&self) -> String { unimplemented!() }
        }
        #[derive(Debug)]
        struct Provided;
        impl StreamClient for Provided {
            fn name(&self) -> String { unimplemented!() }
            fn has_buffer(&self) -> bool { unimplemented!() }
            fn stream_was_cut(&self) { unimplemented!() }
        }
        fn object(this: &dyn StreamClient) {}
    };
}

mod mesh_quic_stream {
    use super::*;

    const _: () = { // StreamError
        fn reset_code(this: &StreamError) -> ResetCode { StreamError::reset_code(this) }
    };
    const _: () = { // TunnelSend
        fn set_flow(this: &mut TunnelSend, datagrams: Datagrams) -> Option<u32> { TunnelSend::set_flow(this, datagrams) }
        fn admit_flow(this: &mut TunnelSend) -> Result<(), usize> { TunnelSend::admit_flow(this) }
        fn poll_write_chunks(this: &mut TunnelSend, cx: &mut Context<'_>, chunks: &mut [Bytes]) -> Poll<Result<usize, StreamError>> {
            TunnelSend::poll_write_chunks(this, cx, chunks) }
    };
    const _: () = { // TunnelStream
        fn is_closed_for_good(this: &TunnelStream) -> bool { TunnelStream::is_closed_for_good(this) }
        fn abort(this: &mut TunnelStream, code: ResetCode) { TunnelStream::abort(this, code) }
    };
}

mod mesh_quic_udp {
    use super::*;

    fn can_steer() -> bool { mesh_quic::udp::can_steer() }
}
