//! The texts for the problems that agents report to their proxies.

use mesh_proto::wire::problems::AgentProblem;

/// Completes the sentence "the agent reports …".
pub fn description(kind: AgentProblem) -> &'static str {
    match kind {
        AgentProblem::Config => "a rejected config, with which the next start may fail",
        AgentProblem::DenyList => "an unreadable deny list, with which the next start may fail",
        AgentProblem::ProxyAddresses => {
            "no working address in agent.proxies, which the next start may need"
        }
        AgentProblem::RenewalFailed => "a failed renewal of the certificate",
        AgentProblem::RenewalUnsaved => "a renewed certificate that is not saved",
        AgentProblem::SignerUnreachable => "a renewal that did not reach the signer",
        AgentProblem::RestartPending => "changes of the config that need a restart",
        AgentProblem::FutureCertificate => "a certificate that is not valid yet",
    }
}

pub fn remedy(kind: AgentProblem) -> &'static str {
    match kind {
        AgentProblem::Config | AgentProblem::DenyList => {
            "correct it before the agent restarts; `mesh config check` on its host lists the errors"
        }
        AgentProblem::ProxyAddresses => {
            "start the proxy at that address, or correct agent.proxies, the transport or tls.ca before the agent restarts; `mesh doctor` on its host tries each address"
        }
        AgentProblem::RenewalFailed => {
            "find the reason in the logs of the agent and the signer, or replace the certificate by hand"
        }
        AgentProblem::RenewalUnsaved => {
            "free space on the agent's disk, or set a writable, persistent agent.state_dir or kubernetes.secret; its log has the error"
        }
        AgentProblem::SignerUnreachable => {
            "check that the agent's tls.renew names the signer; if the signer was down, wait for the agent's next attempt"
        }
        AgentProblem::RestartPending => {
            "restart the agent, or undo the changes; its log names the keys"
        }
        AgentProblem::FutureCertificate => {
            "correct the clocks of the agent and the signer; then wait for the agent's next renewal, or give it a new certificate (for the signer: `mesh setup renew`)"
        }
    }
}
