//! Renewal of certificates: over long times in the simulator, with the real binary, and with invalid requests and answers.

mod checks;
mod enrolment;
mod final_end;
mod hops;
mod moves;
mod processes;
mod spread;
mod support;
mod tokens;
mod year;
