//! Answers the challenges of orders that peers have opened.
//!
//! Any client can request a challenge. All waiting clients therefore share one round of queries, which contains
//! nothing that a client has sent.

use std::sync::Arc;
use std::time::Duration;

use mesh_proto::name::NodeName;
use mesh_proto::wire::acme::AcmeReport;
use tokio::time::Instant;

use super::challenge::is_answer_to;
use super::{Acme, Challenge};

/// The pause after each round.
const ROUND_SPACING: Duration = Duration::from_millis(200);

/// Enough for a running round and the next one, if a peer answers neither.
const ROUND_WAIT_MAX: Duration = Duration::from_secs(5);

/// The open challenges of all peers.
#[derive(Default)]
pub(super) struct ChallengeRound {
    started: Option<Instant>,
    reports: Vec<(NodeName, AcmeReport)>,
}

impl Acme {
    /// Prefers the challenge of a running order to that of an order that waits for a retry.
    pub(crate) async fn challenge(&self, name: &str) -> Option<Challenge> {
        let own = self.challenges.now().get(name).cloned();
        if !self.wanted.now().is_shared || (own.is_some() && self.has_claimed(name)) {
            return own;
        }
        let Some(round) = self.next_round().await else {
            return own;
        };
        let reports = round.reports.iter().flat_map(|(_, report)| &report.names);
        let best = reports
            .filter(|report| report.name == name && (report.is_claimed || own.is_none()))
            .max_by_key(|report| report.is_claimed);
        best.and_then(|report| Challenge::new(name, &report.challenge?).ok())
            .or(own)
    }

    /// Returns the key authorization if this proxy or a peer has an open HTTP-01 challenge with this name and token.
    pub(crate) async fn http_answer(&self, name: &str, token: &str) -> Option<String> {
        let own = self
            .challenges
            .now()
            .get(name)
            .and_then(|it| it.http_answer.clone());
        let own = own.filter(|answer| is_answer_to(answer, token));
        if own.is_some() || !self.wanted.now().is_shared {
            return own;
        }
        let round = self.next_round().await?;
        let mut answers = round.reports.iter().flat_map(|(_, it)| it.http_answers());
        let (_, answer) =
            answers.find(|(of, answer)| *of == name && is_answer_to(answer, token))?;
        Some(answer.to_owned())
    }

    /// Waits for a round that starts after this call.
    async fn next_round(&self) -> Option<Arc<ChallengeRound>> {
        let (arrived, mut rounds) = (Instant::now(), self.round.changes());
        self.round_requested.notify_one();
        let fresh = async {
            while self.round.now().started < Some(arrived) {
                rounds.changed().await;
            }
        };
        tokio::time::timeout(ROUND_WAIT_MAX, fresh).await.ok()?;
        Some(self.round.now())
    }

    /// Runs the rounds that clients request. Never returns.
    pub(super) async fn relay_challenges<F>(&self, query: impl Fn() -> F)
    where
        F: Future<Output = Vec<(NodeName, AcmeReport)>>,
    {
        loop {
            self.round_requested.notified().await;
            let started = Some(Instant::now());
            let reports = query().await;
            self.round.replace(ChallengeRound { started, reports });
            tokio::time::sleep(ROUND_SPACING).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use mesh_proto::wire::acme::NameReport;

    use super::*;
    use crate::acme::WantedCertificates;

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_clients_shares_few_queries_and_hides_no_challenge() {
        let (acme, rounds) = (&Acme::new(), Cell::new(0));
        acme.wanted.replace(WantedCertificates {
            is_shared: true,
            ..WantedCertificates::default()
        });
        let stale = Challenge::new("500.test", &[1; 32]).unwrap();
        acme.challenges
            .replace([("500.test".to_owned(), stale)].into());
        let relay = acme.relay_challenges(|| {
            rounds.set(rounds.get() + 1);
            let report = NameReport {
                name: "500.test".into(),
                is_claimed: true,
                challenge: Some([2; 32]),
                ..NameReport::default()
            };
            let mut report = AcmeReport {
                names: vec![report],
                ext: Vec::new(),
            };
            report.set_http_answers(&[
                ["a.test", "7.key"],
                ["b.test", "8.key"],
                ["a.test", "9.<p>"],
            ]);
            std::future::ready(vec![("peer".parse::<NodeName>().unwrap(), report)])
        });
        let flood = join_all((0..1000).map(|index| async move {
            tokio::time::sleep(Duration::from_millis(index)).await;
            let (name, token) = (format!("{index}.test"), index.to_string());
            let (challenge, answer) =
                tokio::join!(acme.challenge(&name), acme.http_answer("a.test", &token));
            assert_eq!(answer.as_deref(), (index == 7).then_some("7.key"));
            assert_eq!(
                challenge.map(|it| it.digest),
                (index == 500).then_some([2; 32])
            );
        }));
        tokio::select! {
            biased;
            _ = flood => assert!(rounds.get() <= 7, "{rounds:?}"),
            () = relay => panic!("the relay ended"),
        }
    }
}
