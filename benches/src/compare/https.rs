//! HTTPS requests through a site, for each front in turn.

use super::CompareArgs;
use super::over::OpenPath;
use super::phases::Bench;
use crate::loads::https::{CASES, Case, h2load};
use crate::subjects::Subject as _;
use crate::subjects::fronts::{Front, RunningFront};
use crate::subjects::nginx;
use crate::subjects::node::Node;

pub(super) fn requirements() -> anyhow::Result<()> {
    nginx::binary()?;
    h2load::binary().map(drop)
}

impl CompareArgs {
    /// The selected fronts.
    pub(super) fn fronts(&self) -> Vec<Front> {
        let mut fronts = vec![Front::Node(Node::mtu_1500(&self.set))];
        for peer in &self.peer {
            fronts.extend(peer.node(&self.set).map(Front::Node));
            fronts.extend(peer.haproxy().map(Front::Haproxy));
            fronts.extend(peer.rathole().map(Front::NginxRathole));
        }
        let websockets = [Node::websocket(&self.set), Node::plain_websocket(&self.set)];
        let selected = websockets
            .into_iter()
            .filter(|node| self.subject.iter().any(|wanted| wanted == node.name()));
        fronts.extend(
            selected
                .chain(self.websocket_peers(&self.set))
                .map(Front::Node),
        );
        fronts.push(Front::TwoNginx);
        fronts.retain(|front| self.wants_subject(front.name()));
        fronts
    }
}

impl Bench {
    pub(super) async fn https(&mut self, args: &CompareArgs, path: &OpenPath) {
        let fronts = args.fronts();
        if let Some(threads) = args.front_threads {
            self.report
                .note(format!("Threads of each HTTPS front: {threads}."));
        }
        for case in CASES.iter().filter(|case| args.wants_case(case.name)) {
            self.https_case(args, case, &fronts, path).await;
        }
    }

    /// Each case has new processes, so that it does not inherit the connections of another.
    async fn https_case(
        &mut self,
        args: &CompareArgs,
        case: &Case,
        fronts: &[Front],
        path: &OpenPath,
    ) {
        let threads = args.front_threads.map(usize::from);
        let mut running = Vec::new();
        for front in fronts {
            if case.is_crowd() && args.cases.is_empty() && !matches!(front, Front::Node(_)) {
                self.report.note(format!(
                    "nginx takes minutes to connect the clients of {0}: measure it with --cases {0}.",
                    case.name
                ));
                continue;
            }
            match RunningFront::start(front, case, threads, path).await {
                Ok(started) => running.push((front.name(), started)),
                Err(error) => self.report.abort(front.name(), case.name, error),
            }
        }
        // A crowd connects only once, and is measured for the time of all rounds.
        let (rounds, time) = match args.rounds.unwrap_or(self.times.rounds) {
            rounds if case.is_crowd() => (rounds.min(1), self.times.https.mul_f64(rounds as f64)),
            rounds => (rounds, self.times.https),
        };
        for round in 0..rounds {
            running.retain(|(name, _)| !self.report.is_aborted(name, case.name));
            if running.is_empty() {
                break;
            }
            for (name, front) in &mut running {
                match case.measure(front, time).await {
                    Ok(served) => self.report.add(round, name, case.name, &served.values()),
                    Err(error) => self.report.abort(name, case.name, front.explain(error)),
                }
            }
            running.rotate_left(1);
            self.report.rounds = self.report.rounds.max(round + 1);
        }
    }
}
