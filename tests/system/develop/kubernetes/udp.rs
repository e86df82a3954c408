//! The UDP ports of Services.

use mesh_harness::Result;
use serde_json::json;

use super::super::support::ROOT;
use super::super::udp::{DIG, SEND, servers};
use super::start;

#[test]
fn udp_ports_of_services_work_in_sessions() -> Result {
    let (mut office, _server) = start()?;
    let [_dns, mut statsd] = servers(&office)?;
    let port = |protocol: &str, port: u16| json!({"protocol": protocol, "port": port});
    for (name, ports) in [
        ("kube-dns", vec![port("UDP", 53), port("TCP", 53)]),
        ("statsd", vec![port("UDP", 8125)]),
    ] {
        let spec = json!({"clusterIP": "10.77.0.1", "ports": ports});
        let added = json!({"type": "ADDED", "object": {"metadata": {"name": name}, "spec": spec}});
        office
            .remote
            .sh(ROOT, &format!("echo '{added}' >>/shared/events"))?;
    }
    office
        .agent
        .wait_for_log("udp:statsd.shop.svc.cluster.local:8125")?;
    office.reconfigure("allow = [", "allow = ['10.77.0.1:53', 'udp:10.77.0.1:*', ")?;
    let script = format!(
        "eventually grep statsd /etc/hosts
        for server in kube-dns kube-dns-53-udp 10.77.0.1; do {DIG} @$server; done; {DIG} +tcp @kube-dns.shop
        {SEND} statsd.shop.svc.cluster.local name; {SEND} 10.77.0.1 address"
    );
    assert_eq!(office.exec(&script)?, ["192.0.2.7"; 4].join("\n"));
    statsd.wait_for_log("8125 name")?;
    statsd.wait_for_log("8125 address")
}
