//! Sends the answer to a dial.
//!
//! The node that dials opens a stream, sends its request, and waits for one [`Answer`] frame (see [`crate::dial`]). The
//! agent or proxy at the other end sends that frame with the functions here. After `Opened`, the stream carries the
//! payload. After `Refused`, it ends.

use mesh_proto::close::ResetCode;
use mesh_proto::wire::{Answer, Refused};

use crate::quic::{RecvStream, TunnelSend, frames};

/// Sends `answer`, and leaves the stream open. Returns `false` if the frame cannot be encoded, or the stream has
/// failed.
pub async fn answer(send: &mut TunnelSend, answer: &Answer) -> bool {
    match frames::encode(answer) {
        Ok(frame) => send.write_frame(&frame).await.is_ok(),
        Err(_) => false,
    }
}

/// Sends a refusal, and ends both directions of the stream. Payload that the other node has already sent is discarded.
pub async fn refuse(send: &mut TunnelSend, recv: &mut RecvStream, refused: Refused) {
    if answer(send, &Answer::Refused(refused)).await {
        send.finish();
    }
    let _ = recv.stop(ResetCode::Refused.code().into());
}
