//! One step of the agent's pool, by the number of known proxies. The driver makes a step after the end of an attempt or
//! connection, after a new list of members, and after a wait.
//!
//! In `at_rest`, all proxies are connected. In `dialling`, all but ten are, which have failed and cool down.

#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a benchmark may panic on errors; criterion's macros generate undocumented items"
)]

use std::hint::black_box;
use std::time::Duration;

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use mesh_proto::NodeName;
use mesh_proto::name::Generation;
use mesh_proto::pool::{
    Action, AttemptDestination, JitterSource, Limits, Member, MemberState, Pool, ReachedProxy,
    Verdict,
};
use mesh_proto::time::Time;
use mesh_proto::tracker::LeaseId;

/// Agents connect to all of these proxies, so no fleet has 100,000 of them. The largest size shows that the cost grows
/// at most linearly.
const PROXIES: [usize; 4] = [3, 50, 1_000, 10_000];

/// The number of proxies that fail.
const FAILING: usize = 10;

/// Always draws the bound.
struct Longest;

impl JitterSource for Longest {
    fn up_to(&mut self, bound: Duration) -> Duration {
        bound
    }
}

fn name(index: usize) -> NodeName {
    format!("proxy-{index}").parse().unwrap()
}

fn view(proxies: usize) -> Vec<Member> {
    (0..proxies)
        .map(|index| Member {
            name: name(index),
            group: "blue".parse().unwrap(),
            generation: Generation(1),
            epoch: 1,
            addresses: vec![format!("10.0.{}.{}:7443", index / 250, index % 250)],
            state: MemberState::Alive,
            ttl: None,
        })
        .collect()
}

fn reached(proxy: NodeName) -> ReachedProxy {
    ReachedProxy {
        proxy,
        epoch: 1,
        group: "blue".parse().unwrap(),
        generation: Generation(1),
    }
}

/// A new pool that is connected to all of these proxies except the last `failing`, each of which has failed once.
fn pool(proxies: usize, failing: usize) -> (Pool, LeaseId) {
    let mut pool = Pool::new(
        "agent".parse().unwrap(),
        "example.com",
        vec!["balancer:7443".to_owned()],
        None,
        Limits::default(),
    );
    let mut first = None;
    let unreachable: Vec<NodeName> = (proxies - failing..proxies).map(name).collect();
    while let Some(action) = pool.poll(Time::ZERO) {
        let Action::Connect { lease, whom } = action else {
            continue;
        };
        match whom {
            AttemptDestination::Directed { proxy, .. } if unreachable.contains(&proxy) => {
                pool.failed(Time::ZERO, lease, &mut Longest);
            }
            AttemptDestination::Directed { proxy, .. } => {
                let verdict = pool.connected(Time::ZERO, lease, reached(proxy), &mut Longest);
                assert_eq!(verdict, Verdict::Keep);
            }
            AttemptDestination::Configured { .. } => {
                if pool.connected(Time::ZERO, lease, reached(name(0)), &mut Longest)
                    == Verdict::Keep
                {
                    first = Some(lease);
                    pool.members(Time::ZERO, first, view(proxies));
                }
            }
        }
    }
    let held = pool.counts(Time::ZERO).held;
    assert_eq!(held, proxies - failing);
    (pool, first.unwrap())
}

fn steps(criterion: &mut Criterion) {
    for (what, failing) in [("at_rest", 0), ("dialling", FAILING)] {
        let mut group = criterion.benchmark_group(format!("pool_{what}"));
        for proxies in PROXIES {
            let (mut pool, first) = pool(proxies, failing.min(proxies / 2));
            // No wait has ended yet.
            let now = Time::since_start(Duration::from_millis(100));
            group.bench_function(BenchmarkId::new("next_wake", proxies), |bencher| {
                bencher.iter(|| pool.next_wake(black_box(now)));
            });
            group.bench_function(BenchmarkId::new("poll", proxies), |bencher| {
                bencher.iter(|| assert_eq!(pool.poll(black_box(now)), None));
            });
            // The calls that the driver makes after each event.
            group.bench_function(BenchmarkId::new("step", proxies), |bencher| {
                bencher.iter(|| {
                    assert_eq!(pool.poll(black_box(now)), None);
                    (pool.counts(now), pool.backoff_until(), pool.next_wake(now))
                });
            });
            let members = view(proxies);
            group.bench_function(BenchmarkId::new("members", proxies), |bencher| {
                bencher.iter(|| pool.members(black_box(now), Some(first), members.clone()));
            });
        }
        group.finish();
    }
}

criterion_group!(benches, steps);
criterion_main!(benches);
