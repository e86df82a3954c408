//! The ends, their programs and the paths. A seed chooses the order and the size of all steps.

use std::collections::VecDeque;

use bytes::Bytes;
use mesh_proto::resume::{Limits, ResumableStream};
use proptest::prelude::Rng as _;
use proptest::test_runner::{RngAlgorithm, TestRng};

const LIMITS: Limits = Limits {
    kept_bytes_max: 48,
    ack_bytes: 12,
};

/// The bytes that one direction of a path holds before it blocks its sender.
const PATH_BYTES: usize = 64;

/// A run that needs more steps makes no progress.
const STEPS_MAX: usize = 200_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Origin,
    Agent,
}

impl Side {
    pub(super) const BOTH: [Self; 2] = [Self::Origin, Self::Agent];

    pub(super) fn other(self) -> Self {
        Self::BOTH[1 - self as usize]
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Complete,
    Reset,
}

/// The program behind a socket.
#[derive(Debug, Default)]
pub(super) struct Program {
    pub(super) output: Vec<u8>,
    pub(super) written: usize,
    /// It reads only after it has written everything.
    pub(super) reads_last: bool,
    /// Its socket fails after the output, and may refuse bytes earlier.
    pub(super) fails: bool,
    pub(super) input: Vec<u8>,
    pub(super) has_end_of_file: bool,
}

impl Program {
    pub(super) fn writing(bytes: usize) -> Self {
        Self {
            output: (0..bytes).map(|at| (at % 251) as u8).collect(),
            ..Self::default()
        }
    }
}

pub(super) struct Plan {
    pub(super) programs: [Program; 2],
    /// All paths are cut when they have carried so many bytes in total.
    pub(super) cuts_after: Vec<usize>,
    /// The number of random cuts, moves and abandoned attempts.
    pub(super) faults: usize,
    pub(super) has_other_paths: bool,
}

impl Plan {
    pub(super) fn new(origin: Program, agent: Program) -> Self {
        Self {
            programs: [origin, agent],
            cuts_after: Vec::new(),
            faults: 0,
            has_other_paths: true,
        }
    }
}

/// Its arrays are indexed by the side that reads.
#[derive(Default)]
struct Path {
    bytes: [VecDeque<u8>; 2],
    is_finished: [bool; 2],
    is_cut: bool,
    /// The attempt and the origin's count, until the agent has them.
    request: Option<(u64, u64)>,
    /// The agent's count.
    answer: Option<u64>,
}

struct End {
    stream: ResumableStream,
    path: Option<usize>,
    unwritten: VecDeque<u8>,
    has_peer_finished: bool,
    outcome: Option<Outcome>,
}

pub(super) struct World {
    random: TestRng,
    plan: Plan,
    ends: [End; 2],
    paths: Vec<Path>,
    /// The path on which the origin waits for an answer. It does not use the former one meanwhile.
    attempt: Option<usize>,
    accepted_attempt: u64,
    should_move: bool,
    pub(super) carried_bytes: usize,
    pub(super) resumptions: usize,
    pub(super) stale_requests: usize,
}

impl World {
    /// Runs until both ends have ended.
    pub(super) fn run(seed: u64, mut plan: Plan) -> Self {
        let origin = &mut plan.programs[0];
        origin.written = origin.output.len().min(seed as usize % 9);
        let early = Bytes::copy_from_slice(&origin.output[..origin.written]);
        let mut first = Path::default();
        first.bytes[Side::Agent as usize].extend(&early);
        let agent = ResumableStream::agent(early.len() as u16, LIMITS);
        let mut world = Self {
            random: TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4)),
            plan,
            ends: [ResumableStream::origin(early, LIMITS), agent].map(|stream| End {
                stream,
                path: Some(0),
                unwritten: VecDeque::new(),
                has_peer_finished: false,
                outcome: None,
            }),
            paths: vec![first],
            attempt: None,
            accepted_attempt: 0,
            should_move: false,
            carried_bytes: 0,
            resumptions: 0,
            stale_requests: 0,
        };
        for _ in 0..STEPS_MAX {
            if world.ends.iter().all(|end| end.outcome.is_some()) {
                return world;
            }
            world.step();
        }
        panic!("seed {seed}: the stream does not end");
    }

    pub(super) fn program(&self, side: Side) -> &Program {
        &self.plan.programs[side as usize]
    }

    pub(super) fn outcome(&self, side: Side) -> Outcome {
        self.ends[side as usize].outcome.unwrap()
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random.next_u32() as usize % bound
    }

    fn step(&mut self) {
        let (side, size) = (Side::BOTH[self.below(2)], 1 + self.below(20));
        if self.ends[side as usize].outcome.is_some() {
            return self.receive_request();
        }
        match self.below(24) {
            0..4 => self.read_socket(side, size),
            4..8 => self.write_socket(side, size),
            8..13 => self.write_path(side, size),
            13..18 => self.read_path(side, size),
            18 => self.ends[side as usize].stream.handle_tick(),
            19 => self.notice_cut(side),
            20 => self.receive_request(),
            21..23 => self.continue_attempt(),
            _ => self.fault(side, size),
        }
        let held = self.ends[side as usize].stream.held_bytes();
        assert!(held <= 2 * LIMITS.kept_bytes_max + 20, "{held}");
    }

    /// The path that an end may read and write now.
    fn active_path(&self, side: Side) -> Option<usize> {
        let is_frozen = side == Side::Origin && self.attempt.is_some();
        self.ends[side as usize].path.filter(|_| !is_frozen)
    }

    fn read_socket(&mut self, side: Side, size: usize) {
        let is_active = self.active_path(side).is_some();
        let (end, program) = (
            &mut self.ends[side as usize],
            &mut self.plan.programs[side as usize],
        );
        if !(is_active && end.unwritten.is_empty() && end.stream.wants_socket_bytes()) {
            return;
        }
        let rest = &program.output[program.written..];
        let chunk = Bytes::copy_from_slice(&rest[..size.min(rest.len())]);
        program.written += chunk.len();
        match (chunk.is_empty(), program.fails) {
            (false, _) => end.stream.handle_socket_bytes(chunk),
            (true, false) => end.stream.handle_socket_end(),
            (true, true) => end.stream.handle_read_failure(),
        }
    }

    fn write_socket(&mut self, side: Side, size: usize) {
        let program = &mut self.plan.programs[side as usize];
        let stream = &mut self.ends[side as usize].stream;
        if program.fails && size == 1 {
            stream.handle_write_failure();
        } else if !program.reads_last || program.written == program.output.len() {
            deliver(stream, program, size);
        }
    }

    fn write_path(&mut self, side: Side, size: usize) {
        let Some(path) = self.active_path(side) else {
            return;
        };
        let (end, path) = (&mut self.ends[side as usize], &mut self.paths[path]);
        let reader = side.other() as usize;
        if end.unwritten.is_empty() && !path.is_finished[reader] {
            let parts = end.stream.poll_transmit().into_iter().flatten();
            end.unwritten.extend(parts.flatten());
        }
        let room = PATH_BYTES - path.bytes[reader].len();
        let size = size.min(room).min(end.unwritten.len());
        path.bytes[reader].extend(end.unwritten.drain(..size));
        path.is_finished[reader] |= end.unwritten.is_empty() && end.stream.should_finish_path();
        if path.is_finished[reader] && end.has_peer_finished {
            end.outcome = Some(Outcome::Complete);
        }
    }

    fn read_path(&mut self, side: Side, size: usize) {
        let Some(path) = self.active_path(side) else {
            return;
        };
        let (end, path) = (&mut self.ends[side as usize], &mut self.paths[path]);
        if path.is_cut || !end.stream.wants_path_bytes() {
            return;
        }
        let next_cut = self.plan.cuts_after.first();
        let until_cut = next_cut.map_or(usize::MAX, |cut| cut - self.carried_bytes);
        let bytes = &mut path.bytes[side as usize];
        let size = size.min(bytes.len()).min(until_cut);
        let chunk = Bytes::from_iter(bytes.drain(..size));
        self.carried_bytes += size;
        end.stream.handle_path_bytes(chunk).unwrap();
        self.should_move |= end.stream.take_move_request();
        if end.stream.is_reset_by_peer() {
            return self.end(side);
        }
        if bytes.is_empty() && path.is_finished[side as usize] {
            end.stream.handle_path_end().unwrap();
            end.has_peer_finished = true;
        }
        if size == until_cut {
            self.plan.cuts_after.remove(0);
            self.paths.iter_mut().for_each(|path| path.is_cut = true);
        }
    }

    /// Each end notices a cut at a time of its own, or never if a new path arrives first.
    fn notice_cut(&mut self, side: Side) {
        if self
            .active_path(side)
            .is_some_and(|at| self.paths[at].is_cut)
        {
            self.ends[side as usize].path = None;
        }
        let is_hopeless =
            !self.plan.has_other_paths || self.ends[side.other() as usize].outcome.is_some();
        if self.ends[side as usize].path.is_none() && is_hopeless {
            self.end(side);
        }
    }

    /// Ends without the exchange of FIN: after a reset, or at the timeout.
    fn end(&mut self, side: Side) {
        let end = &mut self.ends[side as usize];
        let program = &mut self.plan.programs[side as usize];
        deliver(&mut end.stream, program, usize::MAX);
        end.outcome = Some(if end.stream.is_complete() {
            Outcome::Complete
        } else {
            Outcome::Reset
        });
        self.replace_path(side, None);
    }

    fn replace_path(&mut self, side: Side, new: Option<usize>) {
        let end = &mut self.ends[side as usize];
        if let Some(former) = std::mem::replace(&mut end.path, new) {
            self.paths[former].is_cut = true;
        }
        end.unwritten.clear();
        end.has_peer_finished = false;
    }

    fn continue_attempt(&mut self) {
        let origin = &mut self.ends[Side::Origin as usize];
        if origin.outcome.is_some() || !self.plan.has_other_paths {
            return;
        }
        match self.attempt.map(|at| &self.paths[at]) {
            None if origin.path.is_none() || std::mem::take(&mut self.should_move) => {
                self.attempt = Some(self.paths.len());
                self.paths.push(Path {
                    request: Some((self.paths.len() as u64, origin.stream.received_count())),
                    ..Path::default()
                });
            }
            Some(path) if path.is_cut => self.attempt = None,
            Some(Path {
                answer: Some(count),
                ..
            }) => {
                origin.stream.handle_new_path(*count).unwrap();
                let new = self.attempt.take();
                self.replace_path(Side::Origin, new);
                self.resumptions += 1;
            }
            None | Some(_) => {}
        }
    }

    /// Requests arrive in any order, also long after the origin has given them up.
    fn receive_request(&mut self) {
        let at = self.below(self.paths.len());
        let Some((attempt, count)) = self.paths[at].request.take() else {
            return;
        };
        let agent = &mut self.ends[Side::Agent as usize];
        let is_possible = attempt > self.accepted_attempt && agent.outcome.is_none();
        if is_possible && agent.stream.handle_new_path(count).is_ok() {
            self.accepted_attempt = attempt;
            self.paths[at].answer = Some(agent.stream.received_count());
            return self.replace_path(Side::Agent, Some(at));
        }
        assert!(!is_possible || self.attempt != Some(at), "a valid count");
        self.stale_requests += usize::from(is_possible);
        self.paths[at].is_cut = true;
    }

    fn fault(&mut self, side: Side, size: usize) {
        if self.plan.faults == 0 {
            return;
        }
        self.plan.faults -= 1;
        match self.below(6) {
            0 => self.paths.iter_mut().for_each(|path| path.is_cut = true),
            1 => self.should_move = true,
            2 => self.ends[Side::Agent as usize].stream.request_move(),
            3 => {
                let limit = size.is_multiple_of(2).then_some(2 * size);
                self.ends[side as usize].stream.limit_in_flight(limit);
            }
            _ => {
                if let Some(abandoned) = self.attempt.take() {
                    self.paths[abandoned].is_cut = true;
                }
            }
        }
    }
}

fn deliver(stream: &mut ResumableStream, program: &mut Program, bytes_max: usize) {
    let before = program.input.len();
    let waiting = stream.deliverable().flatten();
    program.input.extend(waiting.take(bytes_max));
    stream.handle_delivered(program.input.len() - before);
    if stream.should_deliver_end() {
        program.has_end_of_file = true;
        stream.handle_end_delivered();
    }
}
