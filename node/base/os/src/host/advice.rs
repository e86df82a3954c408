//! The parts of remedies that name the tools of a system.

use std::net::IpAddr;

/// Phrases for the remedies of errors and findings.
#[derive(Debug)]
pub struct Advice {
    /// Explains how to find the program that has a TCP port.
    pub find_tcp_owner: fn(u16) -> String,
    /// Explains how to find the program that has a UDP port.
    pub find_udp_owner: fn(u16) -> String,
    /// A command that shows the socket of a UDP port.
    pub udp_socket_command: fn(u16) -> String,
    /// A command that shows the route to an address.
    pub route_command: fn(IpAddr) -> String,
    /// A command that sends 1,400 bytes without fragmentation, if an address follows.
    pub large_ping_command: &'static str,
    /// Names what to check if a host name cannot be resolved.
    pub resolver: fn(&str) -> String,
    /// Explains how to check the clocks of this host and a proxy.
    pub clocks: &'static str,
    /// Explains how to raise the limit of open files.
    pub raise_files: &'static str,
    /// Names the settings for the limit of open files.
    pub file_settings: &'static str,
    /// Asks about the likely reason why no socket can be opened.
    pub no_socket: &'static str,
    /// Explains how to permit socket buffers of so many bytes.
    pub raise_buffers: fn(usize) -> String,
    /// A command that prints a random token.
    pub token_command: &'static str,
    /// Follows the request to keep a file private. It is empty, or begins with a space.
    pub keep_private: &'static str,
    /// Explains a port that is denied, on a system where privileges are not the reason.
    pub reserved_port: Option<&'static str>,
}

/// The phrases for this system.
pub const ADVICE: Advice = if cfg!(linux) {
    LINUX
} else if cfg!(windows) {
    WINDOWS
} else {
    MACOS
};

const LINUX: Advice = Advice {
    find_tcp_owner: |port| format!("`ss -ltnp 'sport = {port}'`, run as root, shows it"),
    find_udp_owner: |port| format!("`ss -lunp 'sport = {port}'`, run as root, shows it"),
    udp_socket_command: |port| format!("ss -ulpn 'sport = {port}'"),
    route_command: |ip| format!("ip route get {ip}"),
    large_ping_command: "ping -M do -s 1400",
    resolver: |host| {
        if crate::net::is_multicast_name(host) {
            format!("`getent ahosts {host}`, which needs avahi-daemon and libnss-mdns,")
        } else {
            format!("`getent ahosts {host}` and /etc/resolv.conf")
        }
    },
    clocks: "check `timedatectl` on both hosts: each needs a time service",
    raise_files: "write LimitNOFILE=65536 into the [Service] section of its systemd unit, or run `ulimit -n 65536` before it starts",
    file_settings: "LimitNOFILE or `ulimit -n`",
    no_socket: "is the limit of open files (ulimit -n) reached?",
    raise_buffers: |bytes| {
        format!(
            "sysctl -w net.core.rmem_max={bytes} net.core.wmem_max={bytes}; to keep it, write both into /etc/sysctl.d/60-mesh.conf"
        )
    },
    token_command: "openssl rand -hex 32",
    keep_private: " (chmod 600)",
    reserved_port: None,
};

const MACOS: Advice = Advice {
    find_tcp_owner: |port| format!("`sudo lsof -nP -iTCP:{port} -sTCP:LISTEN` shows it"),
    find_udp_owner: |port| format!("`sudo lsof -nP -iUDP:{port}` shows it"),
    udp_socket_command: |port| format!("lsof -nP -iUDP:{port}"),
    route_command: |ip| match ip {
        IpAddr::V4(_) => format!("route -n get {ip}"),
        IpAddr::V6(_) => format!("route -n get -inet6 {ip}"),
    },
    large_ping_command: "ping -D -s 1400",
    resolver: |host| format!("`dscacheutil -q host -a name {host}` and `scutil --dns`"),
    clocks: "check `sntp time.apple.com` here, and the time service of the proxy's host",
    raise_files: "run `ulimit -n 65536` before it starts, or set NumberOfFiles in its launchd job",
    file_settings: "`ulimit -n`",
    no_socket: LINUX.no_socket,
    // The limit includes the kernel's overhead.
    raise_buffers: |bytes| format!("sudo sysctl -w kern.ipc.maxsockbuf={}", 2 * bytes),
    token_command: LINUX.token_command,
    keep_private: LINUX.keep_private,
    reserved_port: None,
};

const WINDOWS: Advice = Advice {
    find_tcp_owner: |port| {
        format!(
            "`Get-Process -Id (Get-NetTCPConnection -State Listen -LocalPort {port}).OwningProcess` shows it"
        )
    },
    find_udp_owner: |port| {
        format!("`Get-Process -Id (Get-NetUDPEndpoint -LocalPort {port}).OwningProcess` shows it")
    },
    udp_socket_command: |port| format!("Get-NetUDPEndpoint -LocalPort {port}"),
    route_command: |ip| format!("Find-NetRoute -RemoteIPAddress {ip}"),
    large_ping_command: "ping -f -l 1400",
    resolver: |host| format!("`Resolve-DnsName {host}` and `Get-DnsClientServerAddress`"),
    clocks: "check `w32tm /query /status` here, and the time service of the proxy's host",
    raise_files: "raise the limit of open files on the node's host",
    file_settings: "the limit of open files",
    no_socket: "are all ports in use, or does security software block this program?",
    raise_buffers: |_| "check whether security software limits this program".to_owned(),
    token_command: "(New-Guid).Guid + (New-Guid).Guid",
    keep_private: "",
    reserved_port: Some(
        "Windows has reserved the port, or another program has it: choose one that \
         `netsh interface ipv4 show excludedportrange tcp` (or udp) does not list",
    ),
};
