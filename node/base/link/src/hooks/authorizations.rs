//! Asks the program's authorizer about new dials, and again about open streams.

use std::collections::HashMap;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Authorizer, DECISION_TIMEOUT, DialInfo, HookError, Hooks, call, count_undecided};

/// How long a round collects denials before it ends their streams, for which each open stream repeats its checks.
const ENFORCE_INTERVAL: Duration = Duration::from_millis(250);

/// A node's authorizer, and its last decisions about the dials that are in progress or have an open stream.
///
/// A dial is [held](Self::hold) from before its authorization until its stream ends, so that [`Self::ask_again`] misses
/// none. Equal dials share one entry and one call. The owner of a stream calls [`Self::check_open`] together with its
/// other checks, and ends the stream at an error.
///
/// Only `ask_again` marks a dial as denied. The refusal of a new dial does not end the open ones, because an
/// authorizer may limit their number.
///
/// Without an authorizer, no method builds its [`DialInfo`] or takes a lock.
pub struct Authorizations {
    authorizer: Option<Arc<dyn Authorizer>>,
    open: Mutex<HashMap<DialInfo, Decision>>,
    /// Numbers the calls of the authorizer in the order of their starts.
    calls: AtomicU64,
}

#[derive(Default)]
struct Decision {
    holders: usize,
    /// The call that has made this decision. The answer of an earlier call may arrive later, and is then outdated.
    call: u64,
    denial: Option<String>,
}

impl fmt::Debug for Authorizations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authorizations").finish_non_exhaustive()
    }
}

impl Authorizations {
    pub fn new(hooks: &Hooks) -> Arc<Self> {
        Arc::new(Self {
            authorizer: hooks.authorizer.clone(),
            open: Mutex::default(),
            calls: AtomicU64::new(0),
        })
    }

    pub fn has_authorizer(&self) -> bool {
        self.authorizer.is_some()
    }

    /// Includes a dial in [`Self::ask_again`] until the result is dropped.
    pub fn hold(self: &Arc<Self>, dial: impl FnOnce() -> DialInfo) -> Option<Box<OpenDial>> {
        self.authorizer.as_ref()?;
        let dial = dial();
        self.open.lock().entry(dial.clone()).or_default().holders += 1;
        Some(Box::new(OpenDial {
            authorizations: self.clone(),
            dial,
        }))
    }

    /// Asks about a new dial.
    ///
    /// # Errors
    /// Returns the reason and the message for the client.
    pub async fn authorize(
        &self,
        protocol: IpProtocol,
        deadline: Duration,
        dial: impl FnOnce() -> DialInfo,
    ) -> Result<(), (Reason, String)> {
        let Some(authorizer) = &self.authorizer else {
            return Ok(());
        };
        if protocol == IpProtocol::Udp {
            let why = "the application that embeds this node has an authorizer, which cannot decide about UDP";
            return Err((Reason::NotAllowed, why.to_owned()));
        }
        let answer = Box::pin(self.ask(&**authorizer, dial(), deadline, false)).await;
        answer.map_err(|error| match error {
            HookError::Denied(why) => (Reason::NotAllowed, why),
            HookError::Unavailable(_) => (
                Reason::Overloaded,
                "the application cannot check the permission now; try again later".to_owned(),
            ),
        })
    }

    /// Asks about all held dials. Returns the number of calls that were undecided.
    ///
    /// `enforce` must make the owners of the streams repeat their checks. It is called at the end, and meanwhile, so that
    /// calls that hang delay no denial.
    pub async fn ask_again(&self, enforce: impl Fn()) -> usize {
        let Some(authorizer) = &self.authorizer else {
            return 0;
        };
        let denials = Notify::new();
        let dials = self.open.lock().keys().cloned().collect();
        let asked = count_undecided(dials, |dial| async {
            let answer = self.ask(&**authorizer, dial, DECISION_TIMEOUT, true).await;
            if let Err(HookError::Denied(_)) = answer {
                denials.notify_one();
            }
            !matches!(answer, Err(HookError::Unavailable(_)))
        });
        let mut asked = pin!(asked);
        loop {
            let is_due = async {
                denials.notified().await;
                tokio::time::sleep(ENFORCE_INTERVAL).await;
            };
            let undecided = tokio::select! {
                biased;
                undecided = &mut asked => Some(undecided),
                () = is_due => None,
            };
            enforce();
            if let Some(undecided) = undecided {
                return undecided;
            }
        }
    }

    /// Returns the reason if [`Self::ask_again`] has denied this dial, and no later call has allowed it.
    pub fn check_open(&self, dial: impl FnOnce() -> DialInfo) -> Result<(), String> {
        if self.authorizer.is_none() {
            return Ok(());
        }
        let dial = dial();
        let open = self.open.lock();
        let denial = open.get(&dial).and_then(|known| known.denial.clone());
        denial.map_or(Ok(()), Err)
    }

    async fn ask(
        &self,
        authorizer: &dyn Authorizer,
        dial: DialInfo,
        timeout: Duration,
        revokes: bool,
    ) -> Result<(), HookError> {
        let number = self.calls.fetch_add(1, Ordering::Relaxed) + 1;
        let run = || authorizer.authorize(&dial);
        let answer = call("authorize", &dial.principal, timeout, run).await;
        let denial = match &answer {
            Ok(()) => None,
            Err(HookError::Denied(why)) if revokes => Some(why.clone()),
            Err(_) => return answer,
        };
        if let Some(known) = self.open.lock().get_mut(&dial)
            && known.call < number
        {
            known.call = number;
            known.denial = denial;
        }
        answer
    }
}

/// See [`Authorizations::hold`].
#[derive(Debug)]
pub struct OpenDial {
    authorizations: Arc<Authorizations>,
    dial: DialInfo,
}

impl Drop for OpenDial {
    fn drop(&mut self) {
        let mut open = self.authorizations.open.lock();
        if let Some(known) = open.get_mut(&self.dial) {
            known.holders -= 1;
            if known.holders == 0 {
                open.remove(&self.dial);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(3);

    fn dial() -> DialInfo {
        DialInfo {
            agent: "a1".parse().unwrap(),
            target: "10.0.0.7:53".parse().unwrap(),
            principal: "user:alice".parse().unwrap(),
        }
    }

    /// An authorizer that gives each answer after its number of seconds, and panics when none is left.
    fn answering(answers: &[(u64, Result<(), HookError>)]) -> Arc<Authorizations> {
        let answers = Arc::new(Mutex::new(VecDeque::from(answers.to_vec())));
        let mut hooks = Hooks::default();
        hooks.authorize(async move |_| {
            let (seconds, answer) = answers.lock().pop_front().unwrap();
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            answer
        });
        Authorizations::new(&hooks)
    }

    async fn reason(node: &Authorizations, protocol: IpProtocol) -> Option<Reason> {
        let answer = node.authorize(protocol, DEADLINE, dial).await;
        answer.err().map(|(reason, why)| {
            assert!(!why.contains("password"));
            reason
        })
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_denial_looks_like_a_missing_right() {
        let node = answering(&[
            (0, Ok(())),
            (0, Err(HookError::denied("no"))),
            (0, Err(HookError::unavailable("wrong password"))),
            (4, Ok(())),
        ]);
        let denied = Some(Reason::NotAllowed);
        let failed = Some(Reason::Overloaded);
        for expected in [None, denied, failed, failed, failed] {
            assert_eq!(reason(&node, IpProtocol::Tcp).await, expected);
        }
    }

    #[tokio::test]
    async fn an_authorizer_refuses_all_flows() {
        let without = Authorizations::new(&Hooks::default());
        assert_eq!(reason(&without, IpProtocol::Udp).await, None);
        let with = answering(&[(0, Ok(()))]);
        assert_eq!(
            reason(&with, IpProtocol::Udp).await,
            Some(Reason::NotAllowed)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_hangs_delays_no_denial() {
        let node = answering(&[(60, Ok(())), (0, Err(HookError::denied("no")))]);
        let other = || DialInfo {
            principal: "user:bob".parse().unwrap(),
            ..dial()
        };
        let _held = [node.hold(dial), node.hold(other)];
        let start = tokio::time::Instant::now();
        let times = Mutex::new(Vec::new());
        assert_eq!(
            node.ask_again(|| times.lock().push(start.elapsed())).await,
            1
        );
        assert_eq!(*times.lock(), [ENFORCE_INTERVAL, DECISION_TIMEOUT]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_call_that_began_last_decides_about_open_streams() {
        let denied = || Err(HookError::denied("no"));
        let down = Err(HookError::unavailable("down"));
        let node = answering(&[
            (0, denied()),
            (2, Ok(())),
            (1, denied()),
            (0, down),
            (0, Ok(())),
        ]);
        let held = [node.hold(dial), node.hold(dial)];
        assert!(reason(&node, IpProtocol::Tcp).await.is_some());
        assert_eq!(node.check_open(dial), Ok(()));

        let answers = tokio::join!(biased; reason(&node, IpProtocol::Tcp), node.ask_again(|| ()));
        assert_eq!(answers, (None, 0));
        assert_eq!(node.check_open(dial), Err("no".to_owned()));
        assert_eq!(node.ask_again(|| ()).await, 1);
        assert_eq!(node.check_open(dial), Err("no".to_owned()));

        assert_eq!(reason(&node, IpProtocol::Tcp).await, None);
        assert_eq!(node.check_open(dial), Ok(()));
        drop(held);
        assert!(node.open.lock().is_empty());
    }
}
