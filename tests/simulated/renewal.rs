//! Renewal of certificates: over long times, and with invalid requests and answers.

mod absences;
mod checks;
mod deny_list;
mod early;
mod enrolment;
mod final_end;
mod hops;
mod isolation;
mod missing_signer;
mod moves;
mod reported;
mod spread;
mod support;
mod tokens;
mod wrong_clock;
mod year;
