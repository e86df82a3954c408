//! `mesh setup port`: a shared file with a public `tcp` or `udp` ingress, and its grant.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use clap::Args;
use mesh_proto::remedy::Remedy;
use mesh_proto::target::IpProtocol;
use mesh_proto::target::TargetRange;

use super::execute::execute;
use super::host::Host;
use super::node::{ChangeArgs, Proxy, grant, stage};
use super::plan::{Content, Plan, PlannedPort};
use super::templates::{
    UNPRIVILEGED_PORT_MIN, add_low_ports, add_unit, host_of, ipv4_principal, quoted,
};
use super::verify::Check;
use crate::operate::checks::Finding;
use crate::terminal::error::{CliError, usage};
use crate::terminal::program::invocation;

#[derive(Debug, Args)]
pub(super) struct PortArgs {
    /// The public port of the proxy: 2222, udp:53, or a range such as 30000-30100.
    #[arg(value_name = "[udp:]PORT", value_parser = ports)]
    port: (Option<IpProtocol>, RangeInclusive<u16>),
    /// The agent that the port leads to.
    #[arg(long, required_unless_present = "remove")]
    agent: Option<String>,
    /// The target as the agent reaches it: HOST:PORT, unix:PATH or service:NAME. With udp: before it, the port is UDP.
    #[arg(long, required_unless_present = "remove")]
    target: Option<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

fn ports(text: &str) -> Result<(Option<IpProtocol>, RangeInclusive<u16>), String> {
    let (protocol, range) = match text.split_once(':') {
        Some(("udp", range)) => (Some(IpProtocol::Udp), range),
        Some(("tcp", range)) => (Some(IpProtocol::Tcp), range),
        Some(_) | None => (None, text),
    };
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if 0 < first && first <= last => Ok((protocol, first..=last)),
        _ => Err("write a port such as 2222 or udp:53, or a range such as 30000-30100".into()),
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(setup_ports, ["udp:53", "30000-30100"], |text: &str| {
    assert!(!ports(text).is_ok_and(|(_, range)| range.is_empty() || range.contains(&0)));
});

pub(super) fn run(args: &PortArgs) -> Result<(), CliError> {
    let (written, range) = &args.port;
    let (of_target, target) = IpProtocol::split(args.target.as_deref().unwrap_or_default());
    let protocol = written.unwrap_or(of_target);
    if protocol == IpProtocol::Tcp && of_target == IpProtocol::Udp {
        return Err(usage(
            "a TCP port cannot lead to a UDP target: remove tcp: or udp:",
        ));
    }
    let kind = if protocol == IpProtocol::Udp {
        "udp"
    } else {
        "tcp"
    };
    let (first, last) = (*range.start(), *range.end());
    let rest = if first == last {
        String::new()
    } else {
        format!("-{last}")
    };
    let host = Host::detect(args.change.host.dir.as_deref())?;
    let file = format!("port-{kind}-{first}{rest}.toml");
    let (proxy, mut plan) =
        Proxy::require(&host, args.change.name.as_ref(), &file, args.change.remove)?;
    if args.change.remove || args.change.host.replace && !proxy.file.exists() {
        check_others(&mut plan, &proxy, args)?;
    }
    let (Some(agent), false) = (&args.agent, args.change.remove) else {
        stage(&mut plan, &proxy.file, "")?;
        plan.remove(proxy.file, Content::Config);
        plan.mark_as_removal(&format!("the {kind} port {first}{rest}"));
        return execute(plan, &host, &args.change.host);
    };

    let ip = proxy.spec.common.quic.listen.ip();
    let listen = format!("{}{rest}", SocketAddr::new(ip, first));
    let prefix = protocol.prefix();
    let (target, principal) = (
        format!("{prefix}{target}"),
        format!("ingress:{prefix}{listen}"),
    );
    let mut text = format!(
        "[[ingress]]\nkind = \"{kind}\"\nlisten = \"{listen}\"\nagent = {}\ntarget = {}\n\
         open = true  # clients need no login\n",
        quoted(agent),
        quoted(&target)
    );
    if !proxy.spec.policy().has_default_dial() {
        text += &format!("\n{}", grant(&principal, &[agent], &[&target]));
        if let Some(former) = ipv4_principal(&proxy.file, &principal) {
            text += &format!("\n{}", grant(&former, &[agent], &[&target]));
        }
    }
    stage(&mut plan, &proxy.file, &text)?;
    if !proxy.file.exists() {
        plan.ports.extend(range.clone().map(|port| PlannedPort {
            protocol,
            address: SocketAddr::new(ip, port),
            file: proxy.file.clone(),
            remedy: "choose another port",
        }));
    }
    let name = &proxy.spec.common.name;
    if first < UNPRIVILEGED_PORT_MIN && host.uses_systemd() {
        if !host.low_ports_file(name).exists() {
            add_low_ports(&mut plan, &host, name);
            add_unit(&mut plan, &host, name);
        }
        plan.for_peers = "A port below 1024 may need a permission for their units, so repeat this command there too.\n";
    }
    plan.file(
        proxy.file.clone(),
        &text,
        Content::Config,
        host.config_owner,
    );
    // The ends of a range show whether the agent's rule covers it.
    let targets: TargetRange = target.parse().map_err(usage)?;
    for offset in BTreeSet::from_iter([0, targets.count() - 1]) {
        let dialled = targets.at(offset).to_string();
        plan.checks
            .push(Check::dial(agent, Some(&dialled), Some(principal.clone())));
    }
    let address = proxy.addresses().first().and_then(|it| host_of(it));
    plan.next += &format!(
        "Everyone can reach {target} of {agent} at {} port {first}{rest} of {}, if the firewall permits it.\n",
        kind.to_uppercase(),
        address.as_deref().unwrap_or("this host"),
    );
    execute(plan, &host, &args.change.host)
}

/// Reports another ingress with the port, which the user may expect to close. A port that does not exist is no error, so
/// that a removal can be repeated.
fn check_others(plan: &mut Plan, proxy: &Proxy, args: &PortArgs) -> Result<(), CliError> {
    let remedy =
        Remedy::from("to remove it, name its protocol and its whole range, or edit the file that ")
            .command("config show")
            .then(" names");
    let (protocol, ports) = &args.port;
    let mut ranges = proxy.spec.ingresses.iter().map(|it| it.range());
    let Some(other) = ranges.find(|range| {
        protocol.is_none_or(|it| it == range.protocol)
            && range.addresses().any(|it| ports.contains(&it.port()))
    }) else {
        return Ok(());
    };
    let found = format!("the ingress {other} stays open");
    if args.change.remove && !proxy.file.exists() {
        let file = proxy.file.display();
        return Err(usage(format!(
            "{file} does not exist, and {found}: {}",
            remedy.to_lines(invocation())
        )));
    }
    plan.warnings.push(if args.change.remove {
        Finding::error("port", found, remedy)
    } else {
        Finding::warning("port", found, remedy)
    });
    Ok(())
}
