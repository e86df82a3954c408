//! A request's body that can be sent again, if a target has refused the request without processing it.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::memory::own_budget_bytes;

/// The largest copy of a body, in bytes. It holds a gRPC message of the usual maximum size, 4 MiB.
const COPY_BYTES_MAX: usize = 5 << 20;

/// The bytes of a copy that need no budget, so that large uploads cannot prevent the repetition of small calls.
const UNCOUNTED_BYTES: usize = 32 << 10;

/// The further bytes of all copies in the process.
static BUDGET: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(own_budget_bytes(64 << 20, 16)));

/// The memory of a frame besides its data, in bytes.
const FRAME_OVERHEAD_BYTES: usize = 128;

/// Smaller frames are copied, because they would keep a much larger buffer of the connection.
const SHARED_BYTES_MIN: usize = 4 << 10;

/// Passes `B` through. Between `Self::record` and the head of a response, it keeps a copy.
#[derive(Debug)]
pub struct ReplayBody<B> {
    /// Returned before the rest of `inner`.
    rewound: VecDeque<Frame<Bytes>>,
    inner: B,
    has_inner_ended: bool,
    copy: Option<Box<BodyCopy>>,
}

#[derive(Debug, Default)]
struct BodyCopy {
    frames: VecDeque<Frame<Bytes>>,
    bytes: usize,
    permit: Option<SemaphorePermit<'static>>,
}

impl<B> ReplayBody<B> {
    pub fn new(inner: B) -> Self {
        Self {
            rewound: VecDeque::new(),
            inner,
            has_inner_ended: false,
            copy: None,
        }
    }

    pub(super) fn record(&mut self) {
        self.copy = Some(Box::default());
    }

    pub(super) fn forget(&mut self) {
        self.copy = None;
    }

    /// Returns to the beginning. Returns false if the body has failed, or its copy was too large.
    pub(super) fn rewind(&mut self) -> bool {
        let Some(mut copy) = self.copy.take() else {
            return false;
        };
        copy.frames.append(&mut self.rewound);
        self.rewound = copy.frames;
        true
    }
}

impl BodyCopy {
    /// Returns `None` at a limit.
    fn add(&mut self, frame: &Frame<Bytes>) -> Option<()> {
        let before = self.bytes.max(UNCOUNTED_BYTES);
        self.bytes += FRAME_OVERHEAD_BYTES + frame.data_ref().map_or(0, Bytes::len);
        if self.bytes > COPY_BYTES_MAX {
            return None;
        }
        if self.bytes > before {
            let added = u32::try_from(self.bytes - before).ok()?;
            let added = BUDGET.try_acquire_many(added).ok()?;
            match &mut self.permit {
                Some(permit) => permit.merge(added),
                None => self.permit = Some(added),
            }
        }
        self.frames.push_back(match frame.data_ref() {
            Some(data) if data.len() < SHARED_BYTES_MIN => {
                Frame::data(Bytes::copy_from_slice(data))
            }
            Some(data) => Frame::data(data.clone()),
            None => Frame::trailers(frame.trailers_ref()?.clone()),
        });
        Some(())
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for ReplayBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let frame = match this.rewound.pop_front() {
            Some(frame) => Some(Ok(frame)),
            None if this.has_inner_ended => None,
            None => ready!(Pin::new(&mut this.inner).poll_frame(cx)),
        };
        match &frame {
            Some(Ok(frame)) => drop(this.copy.take_if(|copy| copy.add(frame).is_none())),
            Some(Err(_)) => this.forget(),
            None => this.has_inner_ended = true,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.rewound.is_empty() && (self.has_inner_ended || self.inner.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let rewound = self.rewound.iter().filter_map(Frame::data_ref);
        let rewound: u64 = rewound.map(|data| data.len() as u64).sum();
        let length = self.inner.size_hint().exact();
        length.map_or_else(SizeHint::new, |length| {
            SizeHint::with_exact(length + rewound)
        })
    }
}
