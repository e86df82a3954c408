//! The network namespaces at the two ends of a link. Needs root.

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::process::run;

/// The address at which users enter the near namespace.
pub(crate) const ENTRY: Ipv4Addr = Ipv4Addr::new(10, 98, 1, 2);
/// The addresses of the link's ends.
pub(crate) const NEAR: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 1);
pub(crate) const FAR: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 2);
/// The address of the service for the far namespace.
pub(crate) const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 98, 2, 1);

/// A network namespace. Dropping it deletes the namespace.
#[derive(Debug)]
pub(super) struct Namespace {
    pub(super) name: String,
    pub(super) number: u32,
    /// The local end of the veth pair that leads into the namespace.
    veth: Option<String>,
}

impl Namespace {
    /// Creates the namespaces near the user and near the service, and connects each to that of this process. Only one
    /// pair can exist at a time, because the addresses are fixed.
    pub(super) fn pair() -> anyhow::Result<[Self; 2]> {
        let mut near = Self::new("near")?;
        let mut far = Self::new("far")?;
        near.join(Ipv4Addr::new(10, 98, 1, 1), ENTRY)?;
        far.join(SERVICE, Ipv4Addr::new(10, 98, 2, 2))?;
        Ok([near, far])
    }

    fn new(role: &str) -> anyhow::Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("mesh-benches-{}-{number}-{role}", std::process::id());
        run(Command::new("ip").args(["netns", "add", &name]))?;
        let namespace = Self {
            name,
            number,
            veth: None,
        };
        namespace.ip(&["link", "set", "lo", "up"])?;
        Ok(namespace)
    }

    /// Connects the namespace to that of this process, with an address on each side.
    fn join(&mut self, here: Ipv4Addr, there: Ipv4Addr) -> anyhow::Result<()> {
        let veth = format!("mb{}v{}", std::process::id(), self.number);
        run(Command::new("ip")
            .args(["link", "add", &veth, "type", "veth", "peer", "name", "user"])
            .args(["netns", &self.name]))?;
        self.veth = Some(veth.clone());
        run(Command::new("ip").args(["addr", "add", &format!("{here}/24"), "dev", &veth]))?;
        run(Command::new("ip").args(["link", "set", &veth, "up"]))?;
        self.ip(&["addr", "add", &format!("{there}/24"), "dev", "user"])?;
        self.ip(&["link", "set", "user", "up"])
    }

    pub(super) fn ip(&self, args: &[&str]) -> anyhow::Result<()> {
        run(Command::new("ip").args(["-n", &self.name]).args(args))
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // The kernel deletes the interfaces of a namespace some time later. Until then, the address of the local end
        // would be unreachable.
        if let Some(veth) = self.veth.take()
            && let Err(error) = run(Command::new("ip").args(["link", "del", &veth]))
        {
            eprintln!("could not delete a network interface: {error:#}");
        }
        if let Err(error) = run(Command::new("ip").args(["netns", "del", &self.name])) {
            eprintln!("could not delete a network namespace: {error:#}");
        }
    }
}
