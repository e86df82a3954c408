//! The tap's table, as nftables transactions:
//!
//! ```text
//! table inet mesh-PORT {
//!   flags owner
//!   set ports { type inet_service; timeout 3s; }
//!   chain in {
//!     type nat hook prerouting priority -110
//!     tcp flags syn / syn,ack tcp dport @ports fib daddr type local redirect to PORT
//!   }
//!   chain out {
//!     type nat hook postrouting priority 90
//!     meta mark MARK oif lo snat ip to meta priority : tcp sport ^ 0xffff
//!   }
//! }
//! ```

use std::collections::BTreeSet;

use netlink_packet_core::{
    DefaultNla, NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST, NetlinkMessage,
};
use netlink_packet_netfilter::nftables::{
    Bitwise, ChainAttribute, ChainMessage, Cmp, DataAttribute, Expressions, Hook, HookNumber,
    Immediate, InetHookNumber, ListAttribute, Lookup, Meta, MetaKey, NfTablesMessage, Operator,
    Payload, Register, RuleAttribute, RuleMessage, SetAttribute, SetElementAttribute,
    SetElementList, SetElementMessage, SetFlags, SetMessage, TableAttribute, TableFlags,
    TableMessage,
};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};
use nix::libc;

use super::PORT_TIMEOUT;

/// Identifies the tap's sockets whose priority is a client's address. All taps of a pod share it,
/// so a rule with another meaning needs another mark.
pub(super) const MARK: u32 = 0x6d65_0000;

const SET: &str = "ports";
/// Both precede the NAT chains of iptables.
const REDIRECT_PRIORITY: i32 = -110;
const SOURCE_PRIORITY: i32 = 90;
const LOOPBACK_INDEX: u32 = 1;
/// Makes `nft list` print the keys as ports.
const TYPE_INET_SERVICE: u32 = 13;

// Offsets in the TCP header, and its flags.
const SOURCE_PORT: u32 = 0;
const DESTINATION_PORT: u32 = 2;
const FLAGS: u32 = 13;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

// From linux/netfilter/nf_tables.h, for the expressions that the library lacks.
const NFTA_FIB_DREG: u16 = 1;
const NFTA_FIB_RESULT: u16 = 2;
const NFTA_FIB_FLAGS: u16 = 3;
const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
const NFTA_FIB_F_DADDR: u32 = 2;
const NFTA_REDIR_REG_PROTO_MIN: u16 = 1;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;

/// Creates the table. With `local_only`, connections that the pod forwards are not redirected.
pub(super) fn table(table: &str, listener_port: u16, local_only: bool) -> Vec<u8> {
    let owned = NfTablesMessage::NewTable(TableMessage {
        attributes: vec![
            TableAttribute::Name(table.into()),
            TableAttribute::Flags(TableFlags::Owner),
        ],
    });
    let set = NfTablesMessage::NewSet(SetMessage {
        attributes: vec![
            SetAttribute::Table(table.into()),
            SetAttribute::Name(SET.into()),
            SetAttribute::Id(1),
            SetAttribute::KeyType(TYPE_INET_SERVICE),
            SetAttribute::KeyLen(2),
            SetAttribute::Flags(SetFlags::Timeout),
            SetAttribute::Timeout(PORT_TIMEOUT.as_secs() * 1000),
        ],
    });
    let mut requests = vec![(owned, NLM_F_CREATE | NLM_F_EXCL), (set, NLM_F_CREATE)];
    requests.extend(chain(
        table,
        "in",
        InetHookNumber::PreRouting,
        REDIRECT_PRIORITY,
        redirect(listener_port, local_only),
    ));
    requests.extend(chain(
        table,
        "out",
        InetHookNumber::PostRouting,
        SOURCE_PRIORITY,
        restore_client(),
    ));
    batch(requests)
}

/// Replaces the elements of the set.
pub(super) fn set_ports(table: &str, ports: &BTreeSet<u16>) -> Vec<u8> {
    let mut set = SetElementMessage {
        attributes: vec![
            SetElementList::Table(table.into()),
            SetElementList::Set(SET.into()),
        ],
    };
    let mut requests = vec![(NfTablesMessage::DeleteSetElement(set.clone()), 0)];
    if !ports.is_empty() {
        let element = |port: &u16| {
            ListAttribute::Element(vec![SetElementAttribute::Key(value(&port.to_be_bytes()))])
        };
        set.attributes.push(SetElementList::Elements(
            ports.iter().map(element).collect(),
        ));
        requests.push((NfTablesMessage::NewSetElement(set), NLM_F_CREATE));
    }
    batch(requests)
}

/// Matches only a SYN, because connection tracking treats connections from before the table as new.
fn redirect(listener_port: u16, local_only: bool) -> Vec<Expressions> {
    let mut rule = vec![
        meta(MetaKey::L4Proto, Register::Reg1),
        equals(&[libc::IPPROTO_TCP as u8]),
        tcp_field(FLAGS, 1),
        and_xor(&[SYN | ACK], &[0]),
        equals(&[SYN]),
        tcp_field(DESTINATION_PORT, 2),
        Expressions::Lookup(vec![
            Lookup::Set(SET.into()),
            Lookup::SourceRegister(Register::Reg1),
        ]),
    ];
    if local_only {
        rule.extend([
            expression(
                "fib",
                &[
                    (NFTA_FIB_DREG, Register::Reg1.into()),
                    (NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE),
                    (NFTA_FIB_FLAGS, NFTA_FIB_F_DADDR),
                ],
            ),
            equals(&u32::from(libc::RTN_LOCAL).to_ne_bytes()),
        ]);
    }
    rule.extend([
        Expressions::Immediate(vec![
            Immediate::DestinationRegister(Register::Reg1),
            Immediate::Data(value(&listener_port.to_be_bytes())),
        ]),
        expression(
            "redir",
            &[(NFTA_REDIR_REG_PROTO_MIN, Register::Reg1.into())],
        ),
    ]);
    rule
}

/// Gives the tap's connections the client's address, and inverts the bits of their port.
///
/// That maps Linux's ephemeral ports, 32768 to 60999, to ports below them, which the client's direct
/// connections do not use. Because the mapping is one-to-one, sequence numbers keep growing for each
/// port, and the application accepts a new connection while an old one is in TIME_WAIT.
///
/// A masqueraded client uses all ports. A clash with one of its direct connections breaks that connection
/// if it has been silent since before the table, or if it is the later one and outlives the table.
fn restore_client() -> Vec<Expressions> {
    vec![
        meta(MetaKey::Mark, Register::Reg1),
        equals(&MARK.to_ne_bytes()),
        meta(MetaKey::Oif, Register::Reg1),
        equals(&LOOPBACK_INDEX.to_ne_bytes()),
        meta(MetaKey::L4Proto, Register::Reg1),
        equals(&[libc::IPPROTO_TCP as u8]),
        tcp_field(SOURCE_PORT, 2),
        and_xor(&[0xff; 2], &[0xff; 2]),
        meta(MetaKey::Priority, Register::Reg2),
        expression(
            "nat",
            &[
                (NFTA_NAT_TYPE, libc::NFT_NAT_SNAT as u32),
                (NFTA_NAT_FAMILY, libc::NFPROTO_IPV4 as u32),
                (NFTA_NAT_REG_ADDR_MIN, Register::Reg2.into()),
                (NFTA_NAT_REG_PROTO_MIN, Register::Reg1.into()),
            ],
        ),
    ]
}

/// A message and its netlink flags.
type Request = (NfTablesMessage, u16);

fn chain(
    table: &str,
    name: &str,
    hook: InetHookNumber,
    priority: i32,
    rule: Vec<Expressions>,
) -> [Request; 2] {
    let chain = NfTablesMessage::NewChain(ChainMessage {
        attributes: vec![
            ChainAttribute::Table(table.into()),
            ChainAttribute::Name(name.into()),
            ChainAttribute::Type("nat".into()),
            ChainAttribute::Hook(vec![
                Hook::Number(HookNumber::Inet(hook)),
                Hook::Priority(priority.cast_unsigned()),
            ]),
        ],
    });
    let rule = NfTablesMessage::NewRule(RuleMessage {
        attributes: vec![
            RuleAttribute::Table(table.into()),
            RuleAttribute::Chain(name.into()),
            RuleAttribute::Expressions(rule.into_iter().map(Into::into).collect()),
        ],
    });
    [(chain, NLM_F_CREATE), (rule, NLM_F_CREATE | NLM_F_APPEND)]
}

fn batch(requests: Vec<Request>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut append = |message: NetfilterMessage, flags| {
        let mut message = NetlinkMessage::from(message);
        message.header.flags = NLM_F_REQUEST | flags;
        message.finalize();
        let start = bytes.len();
        bytes.resize(start + message.buffer_len(), 0);
        message.serialize(&mut bytes[start..]);
    };
    let subsystem = NetfilterHeader::new(
        NetfilterProtoFamily::Unspec,
        0,
        libc::NFNL_SUBSYS_NFTABLES as u16,
    );
    let inet = NetfilterHeader::new(NetfilterProtoFamily::Inet, 0, 0);
    append(
        NetfilterMessage::new(subsystem.clone(), ControlMessage::BatchBegin),
        0,
    );
    for (request, flags) in requests {
        append(NetfilterMessage::new(inet.clone(), request), flags);
    }
    append(
        NetfilterMessage::new(subsystem, ControlMessage::BatchEnd),
        0,
    );
    bytes
}

fn meta(key: MetaKey, register: Register) -> Expressions {
    Expressions::Meta(vec![Meta::Key(key), Meta::DestinationRegister(register)])
}

// The next three use register 1.

fn tcp_field(offset: u32, length: u32) -> Expressions {
    Expressions::Payload(vec![
        Payload::DestinationRegister(Register::Reg1),
        Payload::Base(libc::NFT_PAYLOAD_TRANSPORT_HEADER as u32),
        Payload::Offset(offset),
        Payload::Len(length),
    ])
}

fn and_xor(mask: &[u8], xor: &[u8]) -> Expressions {
    Expressions::Bitwise(vec![
        Bitwise::SourceRegister(Register::Reg1),
        Bitwise::DestinationRegister(Register::Reg1),
        Bitwise::Length(mask.len() as u32),
        Bitwise::Mask(value(mask)),
        Bitwise::Xor(value(xor)),
    ])
}

fn equals(bytes: &[u8]) -> Expressions {
    Expressions::Cmp(vec![
        Cmp::SourceRegister(Register::Reg1),
        Cmp::Op(Operator::Equal),
        Cmp::Data(value(bytes)),
    ])
}

fn expression(name: &str, attributes: &[(u16, u32)]) -> Expressions {
    Expressions::Other {
        expression_type: name.into(),
        attributes: attributes
            .iter()
            .map(|(kind, value)| DefaultNla::new(*kind, value.to_be_bytes().into()))
            .collect(),
    }
}

fn value(bytes: &[u8]) -> DataAttribute {
    DataAttribute::Value(bytes.into())
}
