//! Sends the answer to a dial, at agents and at proxies.

use mesh_proto::close::ResetCode;
use mesh_proto::wire::{Answer, Refused};

use crate::quic::{RecvStream, TunnelSend, frames};

/// Returns `false` if the stream has failed.
pub async fn answer(send: &mut TunnelSend, answer: &Answer) -> bool {
    match frames::encode(answer) {
        Ok(frame) => send.write_frame(&frame).await.is_ok(),
        Err(_) => false,
    }
}

/// Sends a refusal, and ends the stream.
pub async fn refuse(send: &mut TunnelSend, recv: &mut RecvStream, refused: Refused) {
    if answer(send, &Answer::Refused(refused)).await {
        send.finish();
    }
    let _ = recv.stop(ResetCode::Refused.code().into());
}
